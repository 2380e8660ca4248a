"""Generate a store with the shape of one that has been busy for months, and measure it."""
