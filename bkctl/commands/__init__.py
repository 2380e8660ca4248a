"""Implement the commands. Each one reads its options, calls the library and prints the result."""
