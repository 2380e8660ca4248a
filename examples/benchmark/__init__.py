"""Programs for repeating the published benchmark; see docs/benchmark.md."""
