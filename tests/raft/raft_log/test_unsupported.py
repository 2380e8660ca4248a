"""Tests that Raft Engine files in other formats are refused by name, and never cut short."""

from __future__ import annotations

import zlib
from pathlib import Path

import pytest

from bkctl.raft.raft_log.engine import PinnedRaftEngine
from bkctl.raft.raft_log.salvage import salvage_log
from bkctl.raft.raft_log.unsupported import UnsupportedLogError
from tests.raft.raft_log.logs import add, indexes, make_log
from tests.raft.raft_log.writer import MAGIC, Batch, FileWriter

V1, V2 = MAGIC + (1).to_bytes(8, "big"), MAGIC + (2).to_bytes(8, "big") + bytes(8)
VALID = add(Batch(), 1, 50, 1).encode(5)
OLD_BATCH = b"\x01\x05\x02\x01" + zlib.crc32(b"\x01\x05\x02\x01").to_bytes(4, "little")


def with_item(item: str) -> bytes:
    return V2 + Batch(items=[bytes.fromhex(item)]).encode(5)


@pytest.mark.parametrize(
    ("content", "name"),
    [
        (MAGIC + (3).to_bytes(8, "big") + bytes(8) + VALID, "file format version 3"),
        (V2 + VALID[:7] + b"\x02" + VALID[8:], "compression type 2"),
        (with_item("05 04"), "item type 4"),
        (with_item("05 02 03"), "command type 3"),
        (with_item("05 03 03 01 6b"), "operation type 3"),
        (MAGIC + b"v1.0.0", "format of TiKV 5.3 and earlier"),
        (V1 + (len(OLD_BATCH) << 8).to_bytes(8, "big") + OLD_BATCH, "TiKV 5.3 and earlier"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_newest_file_in_another_format_is_refused(
    tmp_path: Path, content: bytes, name: str
) -> None:
    make_log(tmp_path)
    FileWriter(tmp_path, 5).path.write_bytes(content)
    for point_in_time in (False, True):
        with (
            PinnedRaftEngine([tmp_path], point_in_time=point_in_time) as pinned,
            pytest.raises(UnsupportedLogError, match=rf"5\.raftlog: .*{name} is not supported"),
        ):
            pinned.read({})
    with PinnedRaftEngine([tmp_path]) as pinned:
        salvaged = salvage_log(pinned, {}, tmp_path)
        assert name in salvaged.damage
        assert not salvaged.complete
        assert salvaged.log.last_index(1) == 49


def test_log_of_an_upgraded_store_has_both_versions(tmp_path: Path) -> None:
    FileWriter(tmp_path, 1, "rewrite", version=1).add(add(Batch(), 1, 10, 5)).write()
    FileWriter(tmp_path, 7, version=1).add(add(Batch(), 1, 15, 5), compress=True).write()
    FileWriter(tmp_path, 8).add(add(Batch(), 1, 20, 5)).write()
    with PinnedRaftEngine([tmp_path], copy_to=tmp_path) as pinned:
        assert indexes(pinned.read({}), 1, 10, 25) == [*range(10, 25)]
