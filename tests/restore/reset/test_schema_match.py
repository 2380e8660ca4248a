"""Tests that `restore --as-new` restores rows with their indexes, and only if
the schema matches.
"""

from __future__ import annotations

import copy
import json
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from bkctl.clients.kv.transaction import Transaction
from bkctl.tidb.tablecodec import TablePart
from tests.support.br.archives import BrArchive, schema
from tests.support.console import bkctl
from tests.support.fake_cluster.cluster import Cluster
from tests.support.handmade_backups import put
from tests.support.inline_execution import inline
from tests.support.restore.as_new import put_back, write
from tests.support.take_backup import backup
from tests.tidb.made import Json, column, index, meta_key, partitioned, row_key, table_info
from tests.tidb.stores import keys_of, opened

pytestmark = pytest.mark.usefixtures("at_once")

Night = tuple[Path, dict[str, Json], int]

_TABLES: dict[str, Json] = {
    "orders": {"index_info": [index(1, "iv")]},
    "parts": {"partition": partitioned([501, 502]), "index_info": [index(1, "iv")]},
    "plain": {},
    "seen": {"view": {"view_select": "select 1"}},
}


@pytest.fixture(scope="module")
def night(tmp_path_factory: pytest.TempPathFactory) -> Night:
    folder = tmp_path_factory.mktemp("tidb")
    store, tidb = opened(folder / "store-1")
    with store:
        tables = {
            name: tidb.create_table("test", name, cache_table_status=0, **more)
            for name, more in _TABLES.items()
        }
        for name in ("orders", "plain"):
            for handle in range(12):
                indexes = (1,) if name == "orders" else ()
                tidb.insert(tables[name]["id"], handle, b"v%02d" % handle * 90, indexes)
        tidb.insert(502, 1, b"in a partition", (1,))
        end_ts = tidb.mark()
    with inline():
        backup(folder / "store-1", folder / "r", end_ts=end_ts, name="night")
    return folder, tables, end_ts


@pytest.fixture
def cluster(night: Night, tmp_path: Path) -> Iterator[Cluster]:
    shutil.copytree(night[0], tmp_path, dirs_exist_ok=True)
    with Cluster(tmp_path, stores=1) as cluster:
        yield cluster


def _of(table: Json, pairs: dict[bytes, bytes]) -> dict[bytes, bytes]:
    return {key: value for key, value in pairs.items() if key.startswith(keys_of(table))}


@pytest.mark.thorough
def test_a_table_gets_its_rows_and_indexes_back_and_nothing_else_changes(
    cluster: Cluster, night: Night
) -> None:
    tables, before = night[1], cluster.contents()
    orders = _of(tables["orders"], before)
    assert len(orders) == 24
    write(cluster, dict.fromkeys(before.keys() - {key for key in before if key[:1] == b"m"}))
    # Tables that came later, and what TiDB counts.
    newer = table_info(900, "newer")
    write(cluster, {meta_key(b"DB:2", b"Table:900"): json.dumps(newer).encode()})
    write(cluster, {row_key(900, b"later"): b"1", meta_key(b"DB:2", b"TID:101"): b"9000"})
    after = cluster.contents()
    done = put_back(cluster, "--filter", "test.orders")
    assert done.code == 0, done.stderr
    assert "tables  test.orders" in done.stdout
    assert cluster.contents() == after | orders
    # All tables but TiDB's own.
    assert put_back(cluster).code == 0
    rows = {key: value for key, value in before.items() if key[:1] == b"t"}
    own = {key: value for key, value in rows.items() if key.startswith(row_key(20, b""))}
    assert cluster.contents() == after | {key: rows[key] for key in rows.keys() - own.keys()}


@pytest.mark.thorough
def test_tables_that_the_backup_left_out_stay_as_they_are(
    cluster: Cluster, night: Night, tmp_path: Path
) -> None:
    limited = ("--name", "orders", "--filter", "test.orders", "--end-ts", night[2])
    source = ("--db", tmp_path / "store-1", "--region-map", "none", "--storage", tmp_path / "r")
    assert bkctl("backup", *source, *limited, "--progress", "none").code == 0
    before = cluster.contents()
    write(cluster, dict.fromkeys(key for key in before if key[:1] == b"t"))
    emptied = cluster.contents()
    done = put_back(cluster, "orders")
    assert done.code == 0, done.stderr
    assert cluster.contents() == emptied | _of(night[1]["orders"], before)
    refused = put_back(cluster, "orders", "--filter", "test.plain")
    assert refused.code == 2
    assert "no table fits this filter among the backup's user tables" in refused.stderr


def _added(info: Json) -> None:
    info["cols"].append(column(3, "note"))


def _narrowed(info: Json) -> None:
    info["cols"][1]["type"]["Flen"] = 10


def _narrowing(info: Json) -> None:
    info["cols"][1]["changing_type"] = info["cols"][1]["type"] | {"Flen": 10}


def _indexing(info: Json) -> None:
    info["index_info"].append(index(2, "second", 3))


def _cached(info: Json) -> None:
    info["cache_table_status"] = 1


def _reindexed(info: Json) -> None:
    info["index_info"][0]["id"] = 7


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("change", "told"),
    [
        (_added, "column note was added"),
        (_narrowed, "column v was changed"),
        (_narrowing, "an ALTER TABLE is running on the table right now"),
        (_indexing, "an ALTER TABLE is running on the table right now"),
        (_reindexed, "index iv was added"),
        (_cached, "first run ALTER TABLE test.orders NOCACHE"),
    ],
)
def test_a_table_that_was_altered_is_refused(
    cluster: Cluster,
    night: Night,
    change: Callable[[Json], None],
    told: str,
) -> None:
    info = copy.deepcopy(night[1]["orders"])
    change(info)
    key = meta_key(b"DB:2", b"Table:%d" % info["id"])
    write(cluster, {key: json.dumps(info).encode()})
    refused = put_back(cluster, "--filter", "test.orders", "--dry-run")
    assert refused.code == 2
    assert told in refused.stderr
    assert put_back(cluster, "--filter", "!test.orders", "--filter", "test.p*").code == 0


def test_a_table_altered_during_the_restore_is_left_unchanged(
    cluster: Cluster, night: Night, monkeypatch: pytest.MonkeyPatch
) -> None:
    info = copy.deepcopy(night[1]["orders"])
    write(cluster, dict.fromkeys(_of(info, cluster.contents())))
    _added(info)
    key = meta_key(b"DB:2", b"Table:%d" % info["id"])
    prewrite = Transaction.prewrite

    def prewrite_then_alter(transaction: Transaction) -> None:
        prewrite(transaction)
        write(cluster, {key: json.dumps(info).encode()})

    monkeypatch.setattr(Transaction, "prewrite", prewrite_then_alter)
    done = put_back(cluster, "--filter", "test.orders")
    assert done.code == 1
    assert "orders was changed during the restore: column note was added" in done.stderr
    assert (cluster.locks(), _of(info, cluster.contents())) == ({}, {})


def test_a_table_that_was_truncated_or_dropped_is_refused(cluster: Cluster, night: Night) -> None:
    info = night[1]["orders"]
    write(cluster, {meta_key(b"DB:2", b"Table:%d" % info["id"]): None})
    refused = put_back(cluster)
    assert refused.code == 2
    assert "table test.orders was dropped since the backup" in refused.stderr
    again = info | {"id": 901}
    write(cluster, {meta_key(b"DB:2", b"Table:901"): json.dumps(again).encode()})
    assert "was truncated, or dropped and re-created" in put_back(cluster).stderr


def test_a_key_range_covering_part_of_an_indexed_table_is_refused(
    cluster: Cluster, night: Night
) -> None:
    tables = night[1]

    def window(name: str) -> tuple[str, ...]:
        start = row_key(tables[name]["id"], b"")
        return "--start-key", start.hex(), "--end-key", (start + b"\x80" * 8 + b"\0").hex()

    refused = put_back(cluster, *window("orders"))
    assert refused.code == 2
    assert "Use --filter 'test.orders' instead" in refused.stderr
    assert put_back(cluster, *window("plain")).code == 0


def test_tables_are_not_restored_into_a_cluster_without_tidb(night: Night, tmp_path: Path) -> None:
    shutil.copytree(night[0] / "r", tmp_path / "r")
    with Cluster(tmp_path, stores=1) as cluster:
        refused = put_back(cluster)
        assert refused.code == 2
        assert "the cluster has no TiDB" in refused.stderr
        assert cluster.contents() == {}


@pytest.mark.thorough
def test_a_backup_of_br_leaves_keys_outside_its_tables_alone(
    cluster: Cluster, night: Night, tmp_path: Path
) -> None:
    table = night[1]["plain"]
    shutil.rmtree(tmp_path / "r")
    archive = BrArchive(tmp_path / "r" / "br", end_version=night[2], cluster_id=0)
    archive.meta.schemas.add(db=schema("test").db, table=json.dumps(table).encode())
    part = TablePart(table["id"])
    archive.add("write", [put(part.prefix + b"restored", 10)], (part.prefix, part.end))
    archive.publish()
    write(cluster, {b"a TxnKV client's key": b"1", b"zz": b"2"})
    others = cluster.contents().items() - _of(table, cluster.contents()).items()
    done = put_back(cluster)
    assert done.code == 0, done.stderr
    assert cluster.contents() == dict(others) | {part.prefix + b"restored": b"v"}
