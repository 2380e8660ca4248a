"""Runs the statements of an undo, or writes them as a script."""
