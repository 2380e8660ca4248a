"""Finds out what this host offers, and explains what it lacks."""
