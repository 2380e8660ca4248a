"""Reverts the row changes of transactions, and keeps later writes."""
