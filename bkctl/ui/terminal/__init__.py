"""Write text, tables, JSON and log messages safely."""
