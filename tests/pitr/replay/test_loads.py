"""The rows that br and Lightning write about their loads refuse exactly the loaded tables."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from bkctl.codec.proto.log_backup_pb2 import RestoredIds
from bkctl.tidb.tablecodec import string_key
from tests.support.br.archives import schema
from tests.support.pitr.scenes import BARE, EMPTY, NEW, PLAIN, Scene, definition
from tests.tidb.made import column, name_of, number, row_key, row_v2, table_info

RECORDS = 30
LIGHTNING = "task_id", "table_id", "total_kvs_base", "status"
REGISTRY = "id", "filter_strings", "cmd"
ID_MAP = "restore_id", "segment_id", "id_map"
SHOP = b"DB:%d" % json.loads(schema("shop").db)["id"]


@pytest.fixture
def scene(tmp_path: Path) -> Scene:
    return Scene(tmp_path)


def record(scene: Scene, name: str, columns: tuple[str, ...], rows: dict[int, tuple]) -> None:
    """Create the table `name`, and write `rows`, which are keyed by their commit times."""
    database, table = name.split(".")
    scene.log.put(string_key(b"NextGlobalID"), b"%d" % NEW, 10, 11)
    scene.log.meta(b"DBs", b"DB:29", {"id": 29, "db_name": name_of(database), "state": 5}, 12)
    cols = [column(n, each) for n, each in enumerate(columns, 1)]
    info = table_info(RECORDS, table, cols=cols, pk_is_handle=False)
    scene.log.meta(b"DB:29", b"Table:%d" % RECORDS, info, 13)
    for ts, row in rows.items():
        values = (each if isinstance(each, bytes) else str(each).encode() for each in row)
        scene.log.put(row_key(RECORDS, number(ts)), row_v2(dict(enumerate(values, 1))), ts - 1, ts)


@pytest.mark.parametrize("database", ["lightning_metadata", "other"])
def test_a_parallel_import_is_found_after_its_records_are_dropped(scene, database):
    rows = {30: (1, PLAIN, 0, "initialized"), 40: (1, PLAIN, 0, "checksuming")}
    record(scene, f"{database}.table_meta", LIGHTNING, rows)
    scene.log.meta(b"DB:29", b"Table:%d" % RECORDS, None, 50)
    assert scene.gaps(29) == ""
    [reason] = scene.gaps().splitlines()
    assert "TiDB Lightning loaded table `shop`.`plain`" in reason


def test_a_parallel_import_that_began_before_the_base_backup(scene):
    record(scene, "lightning_metadata.table_meta", LIGHTNING, {40: (1, PLAIN, 0, "checksuming")})
    assert "TiDB Lightning loaded table `shop`.`plain`" in scene.gaps(20)


def test_an_application_table_with_the_same_name_is_no_record(scene):
    record(scene, "app.table_meta", ("task_id", "table_id"), {30: (1, PLAIN)})
    assert scene.gaps() == ""


def test_the_id_map_names_the_tables_of_a_point_restore(scene):
    ids = RestoredIds()
    shop = ids.databases.add(name=b"shop")
    shop.tables.add().id.restored_id = PLAIN
    shop.tables.add(filtered_out=True).id.restored_id = BARE
    ids.databases.add(filtered_out=True).tables.add().id.restored_id = EMPTY
    data = ids.SerializeToString()
    record(scene, "mysql.tidb_pitr_id_map", ID_MAP, {30: (1, 0, data[:9]), 32: (1, 1, data[9:])})
    assert scene.gaps(29) == ""
    [reason] = scene.gaps().splitlines()
    assert "br restore point loaded table `shop`.`plain`" in reason


@pytest.mark.parametrize(
    ("rules", "defined", "is_loaded"),
    [("crm.*\x1fshop.*", 35, True), ("crm.*", 35, False), ("shop.*", 25, False)],
)
def test_the_registry_names_the_tables_that_appear_during_a_restore(
    scene, rules, defined, is_loaded
):
    row = 1, rules, "Point Restore"
    record(scene, "mysql.tidb_restore_registry", REGISTRY, {30: row, 40: row})
    scene.log.meta(SHOP, b"Table:%d" % NEW, definition(NEW), defined)
    gaps = scene.gaps()
    assert gaps.count("br restore point loaded") == is_loaded
    assert ("loaded table `shop`.`new`" in gaps) == is_loaded
