"""Read stores or a backup chain as of a timestamp, for every command that consumes their data."""
