"""Presents a batch of row changes as JSON lines, or as a table for export's file writers.

table, op, start_ts, commit_ts, key      the change; `key` is the row's key in hexadecimal
before.COLUMN…, after.COLUMN…            the row's images; NULL where the row did not exist
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cache, lru_cache
from itertools import compress, repeat

import msgspec
import numpy as np
from msgspec import Struct
from msgspec.structs import replace

from bkctl.codec.strings import ByteStrings
from bkctl.codec.text.controls import escape_in_json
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


class _Line(Struct, gc=False):
    table: str
    op: str
    start_ts: str
    commit_ts: str
    key: str
    before: object
    after: object


def json_lines(batch: ChangeBatch) -> bytes:
    """Return one line of JSON for each change."""
    changes = batch.changes
    keys = [each.key for each in changes]
    # Converting a timestamp to text is slow, and most rows of a batch share theirs.
    text = cache(str)
    lines = map(
        _Line,
        repeat(batch.definition.info.full_name),
        [each.operation for each in changes],
        map(text, [each.start_ts for each in changes]),
        map(text, [each.commit_ts for each in changes]),
        map(str.upper, map(bytes.hex, keys)),
        _json_images(batch.definition, keys, [each.before for each in changes]),
        _json_images(batch.definition, keys, [each.after for each in changes]),
    )
    return escape_in_json(msgspec.json.Encoder().encode_lines(lines))


def _json_images(
    definition: Definition, keys: list[bytes], images: list[bytes | None]
) -> Iterable[object]:
    """Decode each stored row value in `images` into a JSON object; an absent row stays None."""
    stored = [each for each in images if each is not None]
    if not stored:
        return images
    columns = data_columns(definition.model)
    with decoding(definition, list(compress(keys, images)), stored) as rows:
        values = [column_as_json(column, rows.cells(column)) for column in columns]
    make = _object_maker(tuple(column.name.text for column in columns))
    found = map(make, *values) if values else repeat({})
    return found if len(stored) == len(images) else [each and next(found) for each in images]


@lru_cache(maxsize=64)
def _object_maker(names: tuple[str, ...]) -> Callable[..., object]:
    """Return a function that takes one value for each name, and returns a JSON object."""
    if any(json.dumps(name, ensure_ascii=False)[1:-1] != name for name in names):
        # A struct is several times faster, but its field names must not need escapes.
        return lambda *values: dict(zip(names, values, strict=True))
    renamed = {f"column{number}": name for number, name in enumerate(names)}
    return msgspec.defstruct("Image", list(renamed), rename=renamed, gc=False)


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
    """Convert changes to `FlatRows` for a `with` block, and name the row in any CorruptionError."""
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
