"""The logic that all object stores share."""
