"""Provide the TiKV and br protobuf messages that bkctl uses, generated from the .proto files.

Package names, field numbers and types match upstream (kvproto, raft-rs). Fields that bkctl does not
need are omitted, and are skipped when parsing.
"""
