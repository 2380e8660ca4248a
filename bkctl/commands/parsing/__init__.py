"""Parse the text of options into values."""
