"""Render a repository or a backup as a self-contained HTML page."""
