"""Write a Raft log into RocksDB, and check what is read from it."""

from __future__ import annotations

from pathlib import Path

import pytest
from rocksdict import Options, Rdict

from bkctl.errors import CorruptionError
from bkctl.raft.raft_log.log import RaftLog, StoreKey
from tests.raft.raft_log.logs import data, indexes, state
from tests.raft.raft_log.writer import entry


def number(value: int) -> bytes:
    return value.to_bytes(8, "big")


def entry_key(region_id: int, index: int) -> bytes:
    return b"\x01\x02" + number(region_id) + b"\x01" + number(index)


def state_key(region_id: int) -> bytes:
    return b"\x01\x02" + number(region_id) + b"\x02"


def records() -> dict[bytes, bytes]:
    """Return Raft log records: entries 10 to 49 of Regions 3, 700 and 2**64 - 1, and none of 9."""
    made = {b"\x01\x01": b"ident", state_key(9): state(5)}
    for region_id in (3, 700, (1 << 64) - 1):
        made[state_key(region_id)] = state(49)
        for index in range(10, 50):
            made[entry_key(region_id, index)] = entry(index, 5, data(region_id, index))
    return made


def write(path: Path, content: dict[bytes, bytes], deleted: list[bytes]) -> Path:
    options = Options(raw_mode=True)
    options.create_if_missing(True)
    db = Rdict(str(path), options)
    for key, value in content.items():
        db[key] = value
    db.flush()
    for key in deleted:
        del db[key]
    db.close()
    return path


def check(log: RaftLog, first: int) -> None:
    last = (1 << 64) - 1
    assert log.region_ids() == [3, 9, 700, last]
    for region_id in (3, 700, last):
        assert (log.first_index(region_id), log.last_index(region_id)) == (first, 49)
        assert indexes(log, region_id, first, 50) == [*range(first, 50)]
        assert indexes(log, region_id, 20, 23) == [20, 21, 22]
        assert [log.term_of(region_id, i) for i in (first - 1, first, 49, 50)] == [None, 5, 5, None]
        local = log.raft_local_state(region_id)
        assert local is not None
        assert local.SerializeToString() == state(49)
    for region_id in (9, 10):
        assert log.first_index(region_id) is None
        assert log.last_index(region_id) is None
        assert log.term_of(region_id, 10) is None
        with pytest.raises(CorruptionError, match=rf"Region {region_id}: .* holds no entries"):
            log.entries(region_id, 4, 5)
    assert log.raft_local_state(10) is None
    assert log.store_value(StoreKey.IDENT) == b"ident"
    assert log.store_value(StoreKey.RECOVER_STATE) is None
