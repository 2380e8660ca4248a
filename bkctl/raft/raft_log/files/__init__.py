"""Opens and reads Raft Engine's files."""
