"""Requests to PD's HTTP API."""
