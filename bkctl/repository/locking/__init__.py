"""Repository locks, which keep conflicting runs apart."""
