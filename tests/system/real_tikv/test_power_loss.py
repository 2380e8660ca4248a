"""Tests real stores after a power loss, whose truncated WAL must be completed from the Raft log."""

from __future__ import annotations

import json
import random
import struct
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any

import pytest

from bkctl.codec.proto import eraftpb_pb2, raft_cmdpb_pb2, raft_serverpb_pb2
from bkctl.errors import BkctlError
from bkctl.raft.stores import open_source
from bkctl.store.db.database import Database
from bkctl.store.open_store import SourceOptions
from tests.raft.raft_log.reference_reader import read_log
from tests.support.console import bkctl
from tests.support.real_stores import acked_writes, truth, unpack
from tests.support.soak import rounds, some
from tests.support.system.power_loss import cut, kv_log

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("at_once")]

ROUNDS = rounds(2, soak=200)
MAX = (1 << 64) - 1
STORES = some(("txn-three", 1), soak=(("one", 0), ("dead3", 0), ("dead3", 1), ("dead3", 2)))


def back_up(store: Path, name: str) -> tuple[int, Any, str]:
    """Back up the range of the acknowledged writes; return the exit code, report and stderr."""
    window = next(w for w in truth(name)["windows"] if w["name"] == "acked")
    repository = store.parent / f"repository-{len(list(store.parent.iterdir()))}"
    options = ["--start-ts", window["start_ts"], "--end-ts", window["end_ts"], "--json"]
    for key in ("start_key", "end_key"):
        options += ["--" + key.replace("_", "-"), window[key]] if window[key] else []
    done = bkctl(
        "backup", "--db", store, "--region-map", "store", "--storage", repository, *options
    )
    return done.code, json.loads(done.stdout) if done.stdout else {}, done.stderr


def test_writes_lost_from_the_wal_are_recovered_from_the_raft_log(tmp_path: Path) -> None:
    (store,) = unpack("one", tmp_path)
    assert kv_log(store).name == "000043.log"
    for size in (None, 1_677_594):
        if size is not None:
            cut(kv_log(store), size)
        code, report, said = back_up(store, "one")
        assert code == 0, said
        found = [report[name] for name in ("total_kvs", "total_bytes", "crc64xor")]
        assert found == [1500, 360150, f"{9974316431638705321:016x}"]
        assert {replica["replica"] for replica in report["replicas"]} == {"complete"}


def test_a_store_with_writes_missing_from_both_logs_is_refused_as_by_tikv(tmp_path: Path) -> None:
    (store,) = unpack("one", tmp_path)
    cut(kv_log(store), 1_094_083)
    code, report, _ = back_up(store, "one")
    assert code == 3
    assert "[region 8] the Raft log entry at apply index 246 doesn't exist, may lose data" in str(
        report
    )
    assert "corruption" in {error["kind"] for error in report["errors"]}
    assert not list(tmp_path.rglob("backupmeta"))


def test_the_doctor_names_a_missing_newest_wal_as_the_cause(tmp_path: Path) -> None:
    (store,) = unpack("one", tmp_path)
    kv_log(store).unlink()
    cause = "newest write-ahead log (WAL) is probably missing"
    assert cause in back_up(store, "one")[2]
    found = bkctl("doctor", "--db", store, "--json").document
    (checked,) = found["stores"]
    assert (checked["state"], found["expected_exit_code"]) == ("damaged", 0)
    assert cause in checked["repairs"][0]
    assert not found["notes"]


@pytest.mark.parametrize(("name", "number"), STORES)
def test_random_truncation_loses_nothing_that_the_raft_log_has(
    tmp_path: Path, name: str, number: int
) -> None:
    store = unpack(name, tmp_path)[number]
    log = kv_log(store)
    content = log.read_bytes()
    expected = logged_writes(store, name)
    assert len(expected) > 20
    rng = random.Random(number)
    outcomes = {"whole": 0, "refused": 0}
    for turn in range(ROUNDS):
        # Most far behind: early ones are refused, as they lack what is in the raft log no more.
        size = len(content) if turn == 0 else int(len(content) * (1 - rng.random() ** 2))
        log.write_bytes(content[:size])
        found = committed(store)
        if found is None:
            outcomes["refused"] += 1
        else:
            outcomes["whole"] += 1
            lost = {key: value for key, value in expected.items() if found.get(key) != value}
            assert not lost, f"cut at {size}: {len(lost)} of {len(expected)} writes are gone"
        if turn % 50 == 1:
            code, report, said = back_up(store, name)
            keys = {key[:-8] for key in expected}
            assert code in (2, 3, 4) or report["total_kvs"] >= len(keys), (size, said)
    print(f"{name} {number}: {len(expected)} writes in the raft log, {outcomes}")
    assert outcomes["whole"] > 0


def logged_writes(store: Path, name: str) -> dict[bytes, bytes]:
    """Return the acknowledged values that are committed in the Raft log, by write CF key."""
    acked = {
        b"z" + memcomparable(key) + struct.pack(">Q", MAX - ts): value
        for key, value, ts in acked_writes(name)
    }
    logged = set()
    for region in read_log(store / "raft-engine").values():
        if b"R" not in region.values:
            continue
        state = raft_serverpb_pb2.RaftLocalState.FromString(region.values[b"R"])
        # One replica decides by itself.
        end = state.last_index if name == "one" else state.hard_state.commit
        for index, data in region.entries.items():
            if index <= end:
                logged |= {b"z" + key for key in written(data)}
    return {key: value for key, value in acked.items() if key in logged}


def written(data: bytes) -> Iterator[bytes]:
    """The keys that an entry puts into `write`."""
    entry = eraftpb_pb2.Entry.FromString(data)
    if entry.entry_type == eraftpb_pb2.EntryNormal:
        for request in raft_cmdpb_pb2.RaftCmdRequest.FromString(entry.data).requests:
            if request.put.cf == "write":
                yield request.put.key


@cache
def memcomparable(key: bytes) -> bytes:
    groups = [key[at : at + 8] for at in range(0, len(key) + 1, 8)]
    return b"".join(group.ljust(8, b"\0") + bytes([247 + len(group)]) for group in groups)


def committed(store: Path) -> dict[bytes, bytes] | None:
    """Return the values in a snapshot of the store by write CF key, or None if bkctl refuses it."""
    try:
        with open_source(SourceOptions(store)) as source:
            if any(replica_status.trouble for replica_status in source.replica_statuses):
                return None
            database = Database(source.db_dir, source.path)
            try:
                values = dict(database.scan("default", b"z", b"{").take(1 << 20))
                writes = database.scan("write", b"z", b"{").take(1 << 20)
                return {key: value for key, record in writes for value in put(key, record, values)}
            finally:
                database.close()
    except BkctlError:
        return None


def put(key: bytes, record: bytes, values: dict[bytes, bytes]) -> Iterator[bytes]:
    """Yield the value of a write CF record if it is a put; `values` has the default CF."""
    if record[:1] != b"P":
        return
    at = 1
    while record[at] >= 128:
        at += 1
    start_ts = sum((byte & 127) << 7 * shift for shift, byte in enumerate(record[1 : at + 1]))
    at += 1
    if record[at : at + 1] == b"v":
        yield record[at + 2 : at + 2 + record[at + 1]]
    else:
        # A write without its value is lost, too.
        yield values.get(key[:-8] + struct.pack(">Q", MAX - start_ts), b"no value")
