"""Declare options, read the configuration file and format help, on top of Typer."""
