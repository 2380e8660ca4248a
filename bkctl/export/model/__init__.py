"""The request, the tables and the report of an export."""
