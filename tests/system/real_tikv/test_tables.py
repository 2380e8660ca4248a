"""Tests that CREATE statements and row values match those that a real TiDB produces."""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Iterator
from typing import Any, NamedTuple

import pytest
import zstandard
from msgspec.structs import replace

from bkctl.codec.strings import ByteStrings
from bkctl.repository.read.chain_reader import open_chain
from bkctl.storage.url import open_storage, parse_storage
from bkctl.tidb.rewrite.rewrite_rows import RowIds
from bkctl.tidb.schema.ddl import create_statement, quoted
from bkctl.tidb.schema.meta_reader import SchemaReader
from bkctl.tidb.schema.table_info import PRIMARY, Column, Table, read_model
from bkctl.tidb.tablecodec import TablePart
from bkctl.tidb.values.encode_default import stored_default
from tests.support.console import bkctl
from tests.support.inline_execution import inline
from tests.support.real_stores import require_real
from tests.system.real_tikv.conftest import Unpacked

pytestmark = pytest.mark.thorough

BIT, VARBINARY, BLOB, BINARY = 16, 15, 252, 254
EMPTY_ROWS = {0x80: b"\x80\0\0\0\0\0", 0x08: b"\0"}


class Real(NamedTuple):
    """What SQL said of each table, its TableInfo, and its stored rows."""

    said: dict[str, Any]
    tables: dict[str, Table]
    rows: dict[str, list[bytes]]


@pytest.fixture(scope="module")
def real(unpacked: Unpacked, tmp_path_factory: pytest.TempPathFactory) -> Real:
    folder = tmp_path_factory.mktemp("real")
    packed = (require_real("tidb") / "tables.json.zst").read_bytes()
    said = json.loads(zstandard.ZstdDecompressor().stream_reader(packed).read())["moments"][-1]
    (store,) = unpacked("tidb")
    command = ["backup", "--db", store, "--region-map", "store", "--resolve-locks"]
    with inline():
        taken = bkctl(*command, "--storage", folder / "backups", "--progress", "none")
    assert taken.code == 0, taken.stderr
    tables: dict[str, Table] = {}
    rows: dict[str, list[bytes]] = {}
    with open_storage(parse_storage(str(folder / "backups"))) as storage:
        reader = open_chain(storage)
        schemas = SchemaReader(reader.pairs)
        schemas.read_counters(schemas.all_tables())
        for info in schemas.all_tables():
            if (name := f"{info.database.name}.{info.name}") in said["tables"]:
                tables[name] = read_model(schemas.table_info_with_counters(info), name)
                part = TablePart(info.id)
                rows[name] = [row for _, row in reader.pairs(part.prefix, part.end)]
    return Real(said["tables"], tables, rows)


def test_tables_are_created_as_tidb_shows_them(real: Real) -> None:
    assert len(real.tables) > 12
    for name, table in real.tables.items():
        if table.sequence is None:
            ours = create_statement(table, quoted(table.name.text))
            assert simplified(ours) == simplified(real.said[name]["create"])


def simplified(statement: str) -> str:
    """Normalize equivalent spellings in a CREATE statement, and remove its AUTO_INCREMENT value."""
    statement = re.sub(r"CHARACTER SET utf8mb4 (?=COLLATE)| AUTO_INCREMENT=\d+", "", statement)
    statement = re.sub(r"/\*T! (DEFINER=\S+) \*/", r"\1", statement)
    statement = statement.replace("`root`@`%`", "`root`@`127.0.0.1`")
    return re.sub(r"\s+", "", statement).replace("VALUESLESSTHAN(MAXVALUE)", "").lower()


@pytest.mark.parametrize("name", ["shop.every_type", "shop.old_rows", "shop.many"])
def test_values_are_written_as_tidb_writes_them(real: Real, name: str) -> None:
    """Each value, taken for the default of its column, gives the bytes that are in the row."""
    table, compared = real.tables[name], 0
    for row, said in zip(real.rows[name][:200], real.said[name]["rows"][:200], strict=True):
        stored, empty = ByteStrings.of([row]), ByteStrings.of([EMPTY_ROWS[row[0]]])
        defaults = {
            column.id: [stored_default(each) for each in as_default(column, value)]
            for column, value in zip(table.columns, said, strict=True)
            if value is not None and not column.has(PRIMARY)
        }
        # A column can have several forms of the same default.
        for form in range(max(map(len, defaults.values()), default=0)):
            fills = {id_: forms[form] for id_, forms in defaults.items() if form < len(forms)}
            kept = RowIds({id_: id_ for id_ in fills}, {}).renumber(stored)
            assert RowIds({}, fills).renumber(empty)[0] == kept[0], said
            compared += len(fills)
    assert compared > 500


def as_default(column: Column, value: Any) -> Iterator[Column]:
    """Yield `column` with `value` as its origin default, unless the value cannot be a default."""
    if column.type.kind == BIT:
        encoded = base64.b64encode(bytes.fromhex(value["hex"])).decode()
        yield replace(column, origin_default_bit=encoded)
    elif not isinstance(value, dict):
        yield replace(column, origin_default=value)
