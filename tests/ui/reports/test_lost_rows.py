"""Every command that shows lost key ranges names the rows that are missing."""

import random
import sqlite3
from pathlib import Path

import pytest

from bkctl.keys import KeyRange, KeySet
from bkctl.ui.terminal.keys import describe_ends, key_text, name_keys
from bkctl.user_data import private
from examples.tikv_store import TikvStore
from tests.support.console import bkctl
from tests.support.crashed_stores import Log, made, write
from tests.support.source.sst_files import sst_files
from tests.support.tidb.clustered_tables import clustered
from tests.tidb.made import MadeTidb, number, row_key, row_v2

ROWS = [(a, b) for a in range(1, 5) for b in range(200, 400)]
STORAGE = "--storage", "rescued"


@pytest.fixture(autouse=True)
def _in_own_directory(tmp_path, monkeypatch, one_process):
    monkeypatch.chdir(tmp_path)


def key_of(table_id, a, b):
    return row_key(table_id, b"\3" + number(a) + b"\3" + number(b))


def make_store():
    """Create a store with the schemas in one SST file and the rows in another; return the ID."""
    chance = random.Random(1)
    with TikvStore(Path("store")) as store:
        store.set_regions([(2, b"", b"", 1)])
        tidb = MadeTidb(store, 1 << 50)
        tidb.create_database("shop")
        layout = {k: v for k, v in clustered("int").items() if k not in ("id", "name")}
        table_id = tidb.create_table("shop", "stock", **layout)["id"]
        store.flush()
        for a, b in ROWS:
            tidb.put(key_of(table_id, a, b), row_v2({3: b"\1", 9: chance.randbytes(200)}))
        store.flush()
    return table_id


@pytest.mark.thorough
def test_the_listed_rows_are_the_missing_ones():
    table_id = make_store()
    path = max(sst_files(Path("store"), "write"))
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 0xFF
    path.write_bytes(data)

    found = bkctl("doctor", "--db", "store", "--json").document
    ((rows,),) = (each["row_ranges"] for each in found["lost"])
    assert (rows["from"], rows["exact"]) == ("`shop`.`stock`", True)
    line = f"rows of `shop`.`stock` WHERE {rows['where']}"
    backup = bkctl("backup", "--db", "store", *STORAGE, "--skip-damaged")
    assert backup.code == 8
    (name,) = (each["name"] for each in bkctl("list", *STORAGE, "--json").document["backups"])

    database = sqlite3.connect(":memory:")
    database.execute("CREATE TABLE t (a, b)")
    database.executemany("INSERT INTO t VALUES (?, ?)", ROWS)
    listed = set(database.execute(f"SELECT a, b FROM t WHERE {rows['where']}"))
    database.close()
    pairs = bkctl("scan", name, *STORAGE, "--limit", 10_000, "--json").document["pairs"]
    saved = {bytes.fromhex(each["key"]) for each in pairs}
    assert listed == {row for row in ROWS if key_of(table_id, *row) not in saved} != set()
    assert found["share_at_risk"]["lost"] == pytest.approx(len(listed) / len(ROWS), rel=0.25)

    assert line in backup.stdout
    for command in (
        ("doctor", "--db", "store"),
        ("show", name, *STORAGE),
        ("verify", name, *STORAGE),
    ):
        assert line in bkctl(*command).stdout, command
        hidden = bkctl(*command, "--redact").stdout + bkctl(*command, "--redact", "--json").stdout
        assert "WHERE" not in hidden
        assert "stock" not in hidden
    assert line in bkctl("export", name, *STORAGE, "--allow-gaps", "--to", "a").stdout
    exported = bkctl("export", "--db", "store", "--skip-damaged", "--to", "b", "--json")
    assert exported.document["lost"][0]["row_ranges"] == [rows]
    assert f"lost: {line}\n" in Path("b", "damaged-rows.txt").read_text()
    shown = bkctl("show", name, *STORAGE, "--json").document
    assert (shown["state"], shown["partial"]) == ("complete", True)
    assert shown["report"]["lost"] == found["lost"]
    assert bkctl("verify", name, *STORAGE, "--json").document["lost"] == found["lost"]
    assert bkctl("show", name, *STORAGE).stdout.startswith(f"{name}: partial\n")
    assert "0 complete backups, 1 partial" in bkctl("list", *STORAGE).stdout


@pytest.mark.thorough
def test_the_doctor_says_that_the_schemas_are_lost():
    make_store()
    min(sst_files(Path("store"), "write")).unlink()
    assert bkctl("doctor", "--db", "store", "--json").document["affected"]["lost"]["schemas"]
    assert "--schemas-from" in bkctl("doctor", "--db", "store").stdout


@pytest.mark.thorough
def test_only_a_stopped_quorum_has_its_last_writes():
    log = Log([write(b"a", 1, b"value")], 1)
    stores = [made(Path(f"tikv{n}").resolve(), log, number=n) for n in (1, 2)]
    assert bkctl("backup", "--db", *stores, *STORAGE, "--json").document["stopped"]
    text = bkctl("show", *STORAGE).stdout
    assert "may be missing" not in text
    assert "no write that they had acknowledged is missing" in text
    alone = bkctl("backup", "--db", stores[0], "--storage", "alone", "--allow-minority", "--json")
    assert "stopped" not in alone.document
    assert "may be missing" in bkctl("show", alone.document["name"], "--storage", "alone").stdout


def test_the_ends_of_a_range_are_shown_apart():
    start, end = (row_key(7, b"\1" + b"x" * 60 + each + b"y" * 60) for each in (b"1", b"2"))
    assert len(set(describe_ends(start, end, 40))) == 2
    assert len(set(str(KeySet.of([KeyRange(start, end)]))[1:-1].split(", "))) == 2


def test_a_clustered_key_is_not_shown_as_a_row_id():
    key = key_of(7, 1, 2)
    assert key_text(key[:19]) == "t7_r_0380000000000000"
    assert key_text(key[:20]) == "t7_r_038000000000000001"
    assert "_r-" not in name_keys(private(f"{key[:19].hex().upper()}…", has_keys=True))
