"""Presents a batch of row changes as JSON lines, or as a table for export's file writers.

table, op, start_ts, commit_ts, key      the change; `key` is the row's key in hexadecimal
before.COLUMN…, after.COLUMN…            the row's images; NULL where the row did not exist
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence

import msgspec
import numpy as np
from msgspec import Struct
from msgspec.structs import replace

from bkctl.codec.strings import ByteStrings
from bkctl.history.changes import ChangeBatch, decoding
from bkctl.history.schemas import Definition
from bkctl.tidb.row.cells import SLACK
from bkctl.tidb.schema.table_info import PUBLIC, UNSIGNED, Column, FieldType, Name
from bkctl.tidb.values.decode_column import LONGLONG
from bkctl.tidb.values.json_values import column_as_json
from bkctl.tidb.values.table_decoder import ColumnCells, data_columns

_TEXT = FieldType(15, 0, -1, 0, "utf8mb4")
_TIMESTAMP = FieldType(LONGLONG, UNSIGNED, -1, 0)
_HEAD = {"table": _TEXT, "op": _TEXT, "start_ts": _TIMESTAMP, "commit_ts": _TIMESTAMP, "key": _TEXT}
_Image = dict[str, object] | None


class _Line(Struct, gc=False):
    table: str
    op: str
    start_ts: str
    commit_ts: str
    key: str
    before: _Image
    after: _Image


def json_lines(batch: ChangeBatch) -> bytes:
    """Return one line of JSON for each change."""
    name, changes = batch.definition.info.full_name, batch.changes
    befores = _json_images(batch, [each.before for each in changes])
    afters = _json_images(batch, [each.after for each in changes])
    lines = [
        _Line(
            name,
            each.operation,
            str(each.start_ts),
            str(each.commit_ts),
            each.key.hex().upper(),
            None if each.before is None else next(befores),
            None if each.after is None else next(afters),
        )
        for each in changes
    ]
    return msgspec.json.Encoder().encode_lines(lines)


def _json_images(batch: ChangeBatch, images: Sequence[bytes | None]) -> Iterator[dict[str, object]]:
    """Yield the columns of each image that is not None."""
    keys = [
        each.key for each, image in zip(batch.changes, images, strict=True) if image is not None
    ]
    columns = data_columns(batch.definition.model)
    names = [column.name.text for column in columns]
    with decoding(batch.definition, keys, [each for each in images if each is not None]) as rows:
        values = [column_as_json(column, rows.cells(column)) for column in columns]
    for _, *row in zip(keys, *values, strict=True):
        yield dict(zip(names, row, strict=True))


def flat_columns(definition: Definition) -> list[Column]:
    """Return the columns of a file of changes. A column's ID is its position."""
    own = data_columns(definition.model)
    columns = [Column(0, Name(name), kind, PUBLIC) for name, kind in _HEAD.items()]
    for image in ("before", "after"):
        columns += (Column(0, Name(f"{image}.{each.name.text}"), each.type, PUBLIC) for each in own)
    return [replace(column, id=position) for position, column in enumerate(columns)]


class FlatRows:
    """A batch of changes with the columns that `flat_columns` returns."""

    def __init__(self, cells: Sequence[ColumnCells]) -> None:
        self._cells = cells

    def __len__(self) -> int:
        return len(self._cells[0].is_null)

    def cells(self, column: Column) -> ColumnCells:
        return self._cells[column.id]


@contextlib.contextmanager
def flat_rows(batch: ChangeBatch) -> Iterator[FlatRows]:
    """Provide a batch of changes for writing, and name the row if one turns out to be corrupt."""
    changes, count = batch.changes, len(batch.changes)
    head = (
        [batch.definition.info.full_name.encode()] * count,
        [each.operation.encode() for each in changes],
        [each.start_ts.to_bytes(8, "little") for each in changes],
        [each.commit_ts.to_bytes(8, "little") for each in changes],
        [each.key.hex().upper().encode() for each in changes],
    )
    cells = [
        ColumnCells(
            ByteStrings.of([*each, bytes(SLACK)]).slice(0, count), np.zeros(count, np.bool_)
        )
        for each in head
    ]
    images = [each.before for each in changes] + [each.after for each in changes]
    is_absent = np.array([image is None for image in images])
    # An absent image is decoded from the other one, and then hidden.
    stored = [image or images[row - count] or b"" for row, image in enumerate(images)]
    with decoding(batch.definition, [each.key for each in changes] * 2, stored) as rows:
        both = [rows.cells(column) for column in data_columns(batch.definition.model)]
        for half in (slice(0, count), slice(count, 2 * count)):
            cells += (
                ColumnCells(each.values.take(half), each.is_null[half] | is_absent[half])
                for each in both
            )
        yield FlatRows(cells)
