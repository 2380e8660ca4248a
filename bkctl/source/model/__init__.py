"""The request and the state that the phases of a backup share."""
