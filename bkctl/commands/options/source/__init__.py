"""Options that select the stores to read, and the way to reach them."""
