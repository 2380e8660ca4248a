"""Present results to the user: progress, tables, JSON, HTML pages and metrics."""
