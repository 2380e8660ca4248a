"""A global index with the partition IDs from before a br restore is rebuilt, and no other is."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from bkctl.clients.ingest.importing import Importer
from bkctl.errors import ClusterError
from tests.support.br.log_writer import LogWriter
from tests.support.console import Outcome, bkctl
from tests.support.inline_execution import inline
from tests.support.restore.interruptions import Site, running
from tests.support.restore.subscribers import LOG
from tests.support.restore.tables import Made
from tests.support.take_backup import backup
from tests.tidb.made import (
    Json,
    column,
    eb,
    index,
    index_key,
    name_of,
    number,
    partitioned,
    row_key,
    row_v2,
)
from tests.tidb.stores import opened

pytestmark = pytest.mark.usefixtures("at_once")

ROWS = 6
BY_ID = {"idx_cols": [{"name": name_of("id"), "offset": 0, "length": -1}]}
PRIMARY = index(2, "PRIMARY") | BY_ID | {"is_primary": True, "is_unique": True}
FORMS = ("plain", "unique", "heap", "common", "commonunique")
# The rows are in the last two of three partitions. The ID that an entry has, by that of its row:
STATES = {
    "intact": lambda id: id,
    "unknown": lambda id: id - 50,
    "shifted": lambda id: id - 1,
}


def definition(form: str) -> Json:
    own = index(1, "g", is_global=True) | {"is_unique": form not in ("plain", "common")}
    more = {"cols": [column(1, "id", 515, 8), column(2, "v", kind=8)], "index_info": [own]}
    if form.startswith("common"):
        more |= {"is_common_handle": True, "common_handle_version": 1, "index_info": [own, PRIMARY]}
        more["cols"][0] = column(1, "id", 3, 15)
        more["cols"][0]["type"] |= {"Charset": "binary", "Collate": "binary"}
    return more | {"pk_is_handle": form in ("plain", "unique"), "cache_table_status": 0}


def row(form: str, partition: int, n: int) -> tuple[bytes, bytes]:
    handle = b"\x01" + eb(b"k" * 5 * n) if form.startswith("common") else number(n)
    return row_key(partition, handle), row_v2({2: bytes([n])})


def entry(form: str, table: Json, partition: int, n: int) -> tuple[bytes, bytes]:
    key, handle = index_key(table["id"], 1, b"\x03" + number(n)), row(form, 0, n)[0][11:]
    named = b"\x7e" + number(partition)
    if form == "plain":
        return key + b"\x03" + handle, b"\0" + named
    if form == "common":
        return key + handle, b"\0\x7d\x01" + named
    if form == "commonunique":
        return key, b"\0\x7d\x01\x7f" + len(handle).to_bytes(2, "big") + handle + named
    return key, b"\x08" + named + n.to_bytes(8, "big")


def partition_of(table: Json, n: int) -> int:
    return table["partition"]["definitions"][1 + n % 2]["id"]


@pytest.fixture(scope="module")
def made(tmp_path_factory: pytest.TempPathFactory) -> Made:
    folder, models = tmp_path_factory.mktemp("global"), []
    store, tidb = opened(folder / "store")
    with store:
        tidb.create_database("shop")
        for form, state in [*((f, s) for f in FORMS for s in STATES), ("plain", "lost")]:
            parts = partitioned([tidb.new_id() for _ in range(3)])
            table = tidb.create_table(
                "shop", f"{form}_{state}", partition=parts, **definition(form)
            )
            models.append(table)
            for n in range(ROWS):
                own = partition_of(table, n)
                tidb.put(*entry(form, table, STATES.get(state, int)(own), n))
                if n or state != "lost":
                    tidb.put(*row(form, own, n))
                if form.startswith("common"):
                    # REORGANIZE PARTITION leaves such entries, which --verify must not expect.
                    tidb.put(index_key(own, PRIMARY["id"], row(form, own, n)[0][11:]), b"0")
        end_ts = tidb.mark()
    with inline():
        backup(folder / "store", folder / "backups", end_ts=end_ts, name="all")
    return Made(folder / "backups", models)


@pytest.fixture
def site(made: Made, tmp_path: Path) -> Iterator[Site]:
    with running(made, tmp_path) as site:
        yield site


def rebuilt(site: Site, done: Outcome) -> set[str]:
    """Return the tables whose index TiDB has built, which must be those with one such note."""
    assert done.code == 0, done.stderr
    tables = {name: info for (_, name), info in site.tidb.tables.items()}
    found = {name for name, info in tables.items() if max(e["id"] for e in info["index_info"]) > 2}
    noted = [
        each["name"].removeprefix("shop.")
        for each in done.document["tables"]
        for note in each["notes"]
        if "rebuilds its global index 'g'" in note
    ]
    assert sorted(noted) == sorted(found)
    return found


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("options", "etcd"), [((), {}), (("--verify",), {}), ((), LOG)], ids=["plain", "verify", "txn"]
)
def test_only_indexes_with_wrong_partition_ids_are_rebuilt(
    site: Site, options: tuple[str, ...], etcd: dict[bytes, bytes]
) -> None:
    site.cluster.placement.etcd = etcd
    done = site.restore("--filter", "shop.*", *options)
    # A rebuild would hide the lost row from ADMIN CHECK TABLE.
    assert rebuilt(site, done) == {f"{f}_{s}" for f in FORMS for s in ("unknown", "shifted")}
    contents = site.cluster.contents().items()
    for form in FORMS:
        for state in STATES:
            table = site.tidb.tables["shop", f"{form}_{state}"]
            assert all(row(form, partition_of(table, n), n) in contents for n in range(ROWS))
        table = site.tidb.tables["shop", f"{form}_intact"]
        assert all(entry(form, table, partition_of(table, n), n) in contents for n in range(ROWS))


@pytest.mark.thorough
@pytest.mark.parametrize("last", ["ADD KEY", "DROP INDEX", "RENAME INDEX", "ADMIN CHECK TABLE `"])
def test_a_rebuild_is_resumed(site: Site, last: str) -> None:
    options = "--filter", "shop.plain_shifted", "--verify"
    assert site.interrupt(lambda each: last in each, *options).code != 0
    done = site.restore(*options, "--resume")
    assert rebuilt(site, done) == {"plain_shifted"}
    assert done.document["bytes_taken_up"] == done.document["tables"][0]["bytes"]
    assert site.tables()["shop", "plain_shifted"][1] == [name_of("g")]


@pytest.mark.thorough
@pytest.mark.parametrize("state", ["intact", "shifted"])
def test_a_resumed_load_counts_the_ranges_of_the_earlier_run(
    site: Site, monkeypatch: pytest.MonkeyPatch, state: str
) -> None:
    options, calls, ingest = ("--filter", f"shop.plain_{state}"), [], Importer.put

    def fail(*args: object, **more: object) -> object:
        calls.append(args)
        if len(calls) == 3:
            raise ClusterError("the store is full")
        return ingest(*args, **more)

    monkeypatch.setattr(Importer, "put", fail)
    assert site.restore(*options).code == 1
    done = site.restore(*options, "--resume")
    assert 0 < done.document["bytes_taken_up"] < done.document["tables"][0]["bytes"]
    assert rebuilt(site, done) == ({"plain_shifted"} if state == "shifted" else set())


def test_an_index_is_judged_with_the_changes_in_the_log(
    made: Made, site: Site, tmp_path: Path
) -> None:
    end_ts = bkctl("show", "all", "--storage", made.repository, "--json").document["end_ts"]
    writer = LogWriter(tmp_path / "log", int(end_ts))
    for table in made.models[: len(STATES)]:
        own = partition_of(table, ROWS)
        for pair in row("plain", own, ROWS), entry("plain", table, own, ROWS):
            writer.put(*pair, int(end_ts) + 1, int(end_ts) + 2)
    log = "--log", writer.finish(int(end_ts) + 9), "--at", int(end_ts) + 5
    done = site.restore(*(f"--filter=shop.plain_{each}" for each in STATES), *log, "--verify")
    assert rebuilt(site, done) == {"plain_unknown", "plain_shifted"}
    assert [each["rows"] for each in done.document["tables"]] == [ROWS + 1] * len(STATES)


def test_the_row_check_advises_to_replace_such_an_index(made: Made) -> None:
    check = "verify", "--storage", made.repository, "--level", "rows", "--jobs", 1
    done, redacted = bkctl(*check), bkctl(*check, "--redact")
    assert (done.code, "_intact" in done.stdout) == (5, False)
    for state in ("unknown", "shifted"):
        alter = f"ALTER TABLE `shop`.`unique_{state}`"
        assert (
            f"{alter} ADD UNIQUE KEY `bkctl_rebuilt` (`v`) GLOBAL; {alter} DROP INDEX `g`; "
            f"{alter} RENAME INDEX `bkctl_rebuilt` TO `g`;\n"
        ) in done.stdout
    assert "drop index ? of ? and add it again" in redacted.stdout
    assert "shop" not in redacted.stdout
    for said in (done.stdout, redacted.stdout):
        assert "ADMIN RECOVER" not in said
        assert "ADMIN CLEANUP" not in said
