"""Keys read from a backup are decoded as table rows, or have a reason why they cannot be."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from bkctl.repository.read.chain_reader import ChainReader, open_chain
from bkctl.repository.read.row_decoder import Row, RowReader
from bkctl.storage.url import open_storage, parse_storage
from bkctl.user_data import unmarked
from examples.tikv_store import TikvStore
from tests.support.take_backup import backup
from tests.tidb.made import MadeTidb, column, number, row_key, row_v2
from tests.tidb.stores import START_TS


@pytest.fixture(scope="module")
def repository(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return backups of four tables: valid, corrupt, with an unknown column type, and dropped."""
    folder = tmp_path_factory.mktemp("rows")
    with TikvStore(folder / "store") as store:
        tidb = MadeTidb(store, START_TS)
        for name in ("plain", "torn", "gone"):
            table = tidb.create_table("test", name)
            for handle in range(4):
                tidb.insert(table["id"], handle, b"v%d" % handle)
            if name == "torn":
                for handle in (1, 2):
                    tidb.put(row_key(table["id"], number(handle)), row_v2({2: b"long"})[:-2])
        cols = [column(1, "id", 515, 8), column(2, "v", kind=99)]
        later = tidb.create_table("test", "later", cols=cols)
        tidb.insert(later["id"], 0, b"v")
        tidb.insert(later["id"], 1, b"v")
        tidb.drop_table("test", "gone")
        end_ts = tidb.mark()
    for name, options in (("full", {}), ("keys", {"schemas": False})):
        backup(folder / "store", folder / "repo", name=name, end_ts=end_ts, **options)
    return folder / "repo"


@pytest.fixture(params=["full", "keys"])
def reader(repository: Path, request: pytest.FixtureRequest) -> Iterator[ChainReader]:
    with open_storage(parse_storage(str(repository))) as storage:
        yield open_chain(storage, str(request.param))


class Found(NamedTuple):
    table: str | None
    row: Row | None
    why_not: str


def scanned(reader: ChainReader, start: bytes, end: bytes) -> list[Found]:
    batches = RowReader(reader, lambda *_: None).read(reader.batches(start, end))
    return [Found(each.table, row, each.why_not) for each in batches for row in each.rows()]


def entries(reader: ChainReader, name: str) -> list[Found]:
    whole = reader.named_keys(name).key_range(name)
    assert whole is not None
    return scanned(reader, *whole)


def test_corrupt_rows_leave_the_others_readable(reader: ChainReader) -> None:
    found = entries(reader, "test.torn")
    assert [each.row and each.row["v"] for each in found] == [b"v0", None, None, b"v3"]
    assert ["row is corrupt: " in each.why_not for each in found] == [False, True, True, False]


def test_an_unknown_column_type_is_reported(reader: ChainReader) -> None:
    found = entries(reader, "test.later")
    assert [(each.row, unmarked(each.why_not)) for each in found] == [
        (None, "column 'v' has the unknown type 99, so bkctl cannot decode its values")
    ] * 2


def test_rows_of_a_dropped_table_are_not_decoded(reader: ChainReader) -> None:
    every = scanned(reader, b"t", b"u")
    reasons = [each.why_not for each in every if "table does not exist" in each.why_not]
    assert len(reasons) == 4
    others = scanned(reader, b"", b"t")
    assert others
    assert {(each.table, each.row, each.why_not) for each in others} == {(None, None, "")}


def test_a_table_is_found_by_its_name_and_by_its_id(reader: ChainReader) -> None:
    names = reader.named_keys("test.plain")
    table_id = next(
        each for each, name in reader.found_tables.names.tables.items() if "plain" in name
    )
    assert reader.table(table_id) is not None
    assert names.key("test.plain") == row_key(table_id, b"")[:9]
    other = open_chain(reader.chain._storage, reader.backups[0])
    assert other.table(table_id) is not None
