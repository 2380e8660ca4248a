"""Write Prometheus metrics about a run."""
