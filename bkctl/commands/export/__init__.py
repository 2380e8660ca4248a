"""The command that writes tables as files."""
