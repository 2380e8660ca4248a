"""Swaps the restored tables with existing ones."""
