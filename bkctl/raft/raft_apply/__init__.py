"""Apply committed Raft log entries to a store snapshot, as TiKV does when it starts."""
