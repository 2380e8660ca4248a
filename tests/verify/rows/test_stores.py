"""The doctor checks rows against indexes, and takes neither lag, locks nor damage for a fault."""

import json
import random
import re
import struct

import pytest

from bkctl.codec.memcomparable import encode
from bkctl.errors import SourceError
from bkctl.mvcc.format.keys import encode_ts
from bkctl.verify.rows import passes, stores
from examples.tikv_store import TikvStore
from tests.cluster.commands import Write
from tests.support import crashed_stores
from tests.support.backup_schedule import at
from tests.support.console import bkctl
from tests.support.crashed_stores import Log, collected, region, write
from tests.support.remote.commands import run
from tests.support.running_store import running
from tests.support.ssh_hosts import SshHosts
from tests.support.verify.rows import TABLE, definition, entry_key, row_key
from tests.tidb import made

HANDLES = range(1, 6)
FIRST_ROW = made.row_key(TABLE, b"")
pytestmark = pytest.mark.thorough
in_process = pytest.mark.usefixtures("one_process")


def schemas(counter=100):
    database = {"id": 2, "db_name": made.name_of("shop"), "state": made.PUBLIC}
    return {
        made.meta_key(b"DBs", b"DB:2"): json.dumps(database).encode(),
        made.meta_key(b"DB:2", b"Table:%d" % TABLE): json.dumps(definition()).encode(),
        made.meta_key(b"DB:2", b"TID:%d" % TABLE): b"%d" % counter,
    }


def row(handle):
    return {row_key(handle): made.row_v2({1: struct.pack("<q", 7)}), entry_key(7, handle): b"0"}


def pairs(*, without=b"", counter=100):
    rows = {key: value for handle in HANDLES for key, value in row(handle).items()}
    return {key: value for key, value in (schemas(counter) | rows).items() if key != without}


def commit(store, content, minute):
    for key, value in content.items():
        store.must_prewrite_put(key, value, key, at(minute) - 1)
        store.must_commit(key, at(minute) - 1, at(minute))


def only_store(path, content, add=lambda store: None):
    with TikvStore(path) as store:
        store.set_regions([(2, b"", FIRST_ROW, 5), (4, FIRST_ROW, b"", 5)])
        commit(store, content, 1)
        add(store)
    return path


def replica(folder, number, content, *later):
    """Create one of three stores, with the rows in another Region than their index."""
    writes = []
    for key, value in content.items():
        if len(value) < 256:
            writes.append(write(key, 1, value))
        else:
            writes.append(Write("default", encode(key) + encode_ts(5), value))
            writes.append(Write("write", encode(key) + encode_ts(at(1)), b"P\x05"))
    writes += later
    boundary = encode(FIRST_ROW)
    first, second = ([e for e in writes if (e.key >= boundary) is side] for side in (False, True))
    logs = (
        Log(first, len(first), region(1, b"", FIRST_ROW)),
        Log(second, len(second), region(2, FIRST_ROW)),
    )
    return crashed_stores.made(folder / f"tikv{number}", *logs, number=number)


def doctor(*paths, options=("--json",)):
    return bkctl(
        "doctor", *(word for each in paths for word in ("--db", each)), "--jobs", 1, *options
    )


def examples(findings):
    return [
        (e["fault"], bytes.fromhex(e["row_key"])) for each in findings for e in each["examples"]
    ]


@in_process
def test_the_check_leaves_the_prediction_of_the_backup_exact(tmp_path):
    store = only_store(tmp_path / "s", pairs() | {b"other": random.Random(0).randbytes(999)})
    done = doctor(store, options=())
    saved = bkctl("backup", "--db", store, "--storage", "noop://", "--jobs", 1, "--json").document
    assert done.code == 0, done.stdout + done.stderr
    assert f"ranges, {saved['total_kvs']} keys" in done.stderr
    assert "Tables: checked 5 rows of 1 table; indexes compared: 1" in done.stdout
    assert f"saves {saved['total_kvs']} keys ({saved['total_bytes'] / 1024:.1f} KiB)" in done.stdout


@in_process
def test_an_inconsistent_table_does_not_make_its_store_damaged(tmp_path):
    store, metrics = (
        only_store(tmp_path / "s", pairs(without=row_key(3), counter=4)),
        tmp_path / "m.prom",
    )
    done = doctor(store, options=("--json", "--metrics-file", metrics))
    counts = re.findall(r'doctor_last_run_findings{kind="(\w+)"} (\d)', metrics.read_text())
    assert dict(counts) == {"files": "0", "rows": "0", "indexes": "1", "counters": "1"}
    found = done.document
    assert (done.code, found["status"], found["stores"][0]["state"]) == (5, "inconsistent", "ok")
    assert examples(found["row_check"]["mismatches"]) == [("missing_row", row_key(3))]
    assert [each["highest"] for each in found["row_check"]["counters"]] == [5]
    assert (found["row_check"]["rows"], found["expected_exit_code"]) == (4, 0)


@in_process
def test_counters_are_not_compared_in_schemas_that_have_none(tmp_path):
    done = doctor(only_store(tmp_path / "s", pairs(without=list(schemas())[-1])))
    assert (done.code, done.document["row_check"]["compared_indexes"]) == (0, 1)


@in_process
def test_rows_are_read_from_the_majority(tmp_path):
    lacking = replica(tmp_path, 1, pairs(without=row_key(3)) | {row_key(9): row(9)[row_key(9)]})
    found = doctor(lacking, *(replica(tmp_path, n, pairs()) for n in (2, 3))).document
    assert found["replicas"]["differences"]
    check = found["row_check"]
    assert (check["compared_indexes"], check["mismatches"], check["unconfirmed"]) == (1, [], [])


@in_process
@pytest.mark.parametrize("is_lost", [False, True])
def test_without_a_quorum_lag_is_ignored_and_older_losses_are_unconfirmed(tmp_path, is_lost):
    later = [write(entry_key(7, 200), 5, b"0"), *([collected(row_key(3), 1)] * is_lost)]
    check = doctor(replica(tmp_path, 1, pairs(), *later)).document["row_check"]
    assert (check["compared_indexes"], check["mismatches"], check["counters"]) == (1, [], [])
    assert examples(check["unconfirmed"]) == [("missing_row", row_key(3))] * is_lost


@in_process
def test_a_table_with_lost_values_is_not_compared(tmp_path):
    def lose(store):
        commit(store, {entry_key(7, 6): b"0"}, 2)
        store.write_record(row_key(6), at(2), b"P\x05")

    found = doctor(only_store(tmp_path / "s", pairs(), lose)).document
    assert found["lost"]
    assert not found["row_check"]["mismatches"]
    assert [each["reason"] for each in found["row_check"]["skipped"]] == ["incomplete"]


@in_process
@pytest.mark.parametrize("key", [row_key(6), next(iter(schemas()))], ids=["row", "schema"])
def test_a_lock_on_a_running_store_is_no_finding(tmp_path, key):
    def lock(store):
        commit(store, {entry_key(7, 6): b"0"}, 2)
        store.must_prewrite_put(key, b"v", key, at(3))

    store = only_store(tmp_path / "s", pairs(), lock)
    with running(store):
        done = doctor(store)
    check = done.document["row_check"]
    assert (done.code, check["compared_indexes"], check["mismatches"]) == (0, 0, [])
    assert check["skipped"] or check["not_checked"]


@in_process
@pytest.mark.parametrize(
    ("module", "name", "error", "code"),
    [
        (passes, "Rows", IndexError, 1),
        (stores, "tables_in_meta_keys", SourceError, 1),
        (stores, "opened_stores", SourceError, 5),
    ],
)
def test_a_failure_of_the_check_does_not_hide_the_command(
    tmp_path, monkeypatch, module, name, error, code
):
    def fail(*arguments):
        raise error("it broke")

    monkeypatch.setattr(module, name, fail)
    done = doctor(only_store(tmp_path / "s", pairs(without=row_key(3))))
    found = done.document
    assert (done.code, found["expected_exit_code"], found["total_kvs"]) == (code, 0, 12)
    assert "it broke" in found["notes"][0]
    is_bug = re.search(r"a bug in bkctl .* traceback: .*passes\.py:\d+ take", found["notes"][0])
    assert bool(is_bug) == (error is IndexError)


def test_stores_are_checked_on_their_hosts(tmp_path):
    with SshHosts(tmp_path / "home") as hosts:
        hosts.add([replica(tmp_path, n, pairs(without=entry_key(7, 2))) for n in (1, 2)])
        done = run(hosts, "doctor", "--json")
    assert (done.code, done.document["status"]) == (5, "inconsistent"), done.stderr
    assert examples(done.document["row_check"]["mismatches"]) == [("missing_entry", row_key(2))]


@in_process
def test_the_table_of_a_killed_restore_is_no_fault(tmp_path):
    table = definition() | {"name": made.name_of("orders_restoring_1a2b3c_0")}
    renamed = {made.meta_key(b"DB:2", b"Table:%d" % TABLE): json.dumps(table).encode()}
    store = only_store(tmp_path / "store", pairs(without=row_key(3)) | renamed)
    done = bkctl("doctor", "--db", store)
    assert (done.code, "--resume" in done.stdout, "ADMIN" in done.stdout) == (0, True, False)
