"""The command that examines stores which do not start."""
