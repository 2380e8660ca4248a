"""Records and key lists for the proof from small SST files."""

from typing import NamedTuple

from tests.support.handmade_backups import write_record


class Record(NamedTuple):
    """A write record of the type P, D, L or R, or a RocksDB tombstone (X)."""

    key: bytes
    ts: int
    kind: str
    value: bytes | None = None
    start_ts: int = 1
    fence: int = 0

    @property
    def stored(self):
        fence = b"RF" + self.fence.to_bytes(8, "big") if self.fence else b""
        record = write_record(self.kind.encode(), self.start_ts, self.value) + fence
        return b"" if self.kind == "X" else record


class Lists(dict):
    def load(self, state):
        return self.get(state.list_object, b"")

    def add(self, encoded):
        name = b"%d" % len(self)
        self[name] = encoded
        return name, 0, len(encoded)
