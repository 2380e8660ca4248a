"""Create the directory and the files of an export."""
