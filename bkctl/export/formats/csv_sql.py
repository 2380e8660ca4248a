"""Formats rows as CSV or SQL, working on entire columns instead of one row at a time.

    CSV   "id","name"         strings are quoted; a backslash escapes " and \\
          7,"a \\"word\\""      NULL is \\N; NULL and numbers are not quoted
    SQL   INSERT INTO `orders` (`id`,`name`) VALUES
          (7,'a "word"'),     bytes as x'…'

TiDB Lightning can import both formats; LOAD DATA reads the CSV, and the mysql client the SQL.
"""

from __future__ import annotations

import re
from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from bkctl.codec.strings import I64, Mask
from bkctl.codec.text.escaped import in_hex
from bkctl.errors import CorruptionError
from bkctl.export.formats import value_sums
from bkctl.export.formats.arrow import binary_array, is_bytes
from bkctl.export.formats.load_risks import Risk, Risks
from bkctl.export.formats.sql_comments import for_tidb
from bkctl.export.formats.sql_literals import holds_unchecked_bytes, json_wrapper
from bkctl.export.formats.time_zone import ZoneConverter, repeats_in_some_zone
from bkctl.export.formats.transaction_size import TRANSACTION_BYTES, memory_beyond_text
from bkctl.export.model.row_batch import RowBatch
from bkctl.tidb.rewrite.write_rules import (
    FROM_UTC,
    LENIENT_MODE,
    SERVER_ZONE,
    STRICT_MODE,
    TIDB_SETTINGS,
    UTC,
    WriteRules,
    offset_at,
    survives_in,
)
from bkctl.tidb.row.cells import DamagedRowError
from bkctl.tidb.schema.ddl import quoted, string_literal
from bkctl.tidb.schema.table_info import Column, Name, Table
from bkctl.tidb.values import decode_column as kinds
from bkctl.tidb.values.json_column import json_texts
from bkctl.tidb.values.json_text import TypedValue, has_replaced_bytes, json_for_loading, json_text
from bkctl.tidb.values.table_decoder import ColumnCells

_STATEMENT_BYTES = 1 << 20
"""The target size of an INSERT statement, small enough for any usual server configuration."""

ZONE_VARIABLE, MODE_VARIABLE = "@bkctl_time_zone", "@bkctl_sql_mode"
"""The variables by which `load.sh` replaces the server's time zone, and the strict SQL mode."""

_UTF8_SEQUENCE = r"[\xc2-\xdf][\x80-\xbf]|[\xe0-\xf4][\x80-\xbf]{2}"
_POINT_ZERO = re.compile(r"\.0(?:[,\]}]|$)")


class TextRows(ABC):
    """The base class for formatting a table's rows as the text of a CSV or SQL export file.

    The constructor takes:
    - `table`: the table's name.
    - `columns`: the columns to write.
    - `zone`: the converter of TIMESTAMP values from UTC, or None to keep UTC.
    - `rules`: the table's rules for a session that loads the rows.

    `sums` are the checksums of the rows so far, or 0 if the load needs none. `risks` tell which of
    their values a load may change.
    """

    _has_points = True
    """Whether a DOUBLE such as 10.0 keeps its point in JSON, unlike in what SELECT shows."""

    def __init__(
        self,
        table: str,
        columns: Sequence[Column],
        zone: ZoneConverter | None = None,
        rules: WriteRules | None = None,
    ) -> None:
        self._table, self._columns, self._zone = table, columns, zone
        self._rules = rules or WriteRules(Table(0, Name(table), cols=list(columns)))
        self.sums = 0
        self.risks: Risks = set()

    @property
    @abstractmethod
    def head(self) -> bytes:
        """The header that starts each exported CSV or SQL file."""

    @abstractmethod
    def of(self, rows: RowBatch) -> Iterator[memoryview | bytes]:
        """Format table rows as CSV or SQL text, and yield the text in chunks of bytes."""

    def _texts(self, column: Column, cells: ColumnCells) -> pa.Array:
        """Return a column's values as text without quotes, and note those at risk in a load."""
        kind, values = column.type.kind, cells.values
        if kind in kinds.INTEGER_TYPES:
            mask = cells.is_null if cells.is_null.any() else None
            numbers = pa.array(kinds.decode_integers(column, values), mask=mask)
            return numbers.cast(pa.string()).cast(pa.binary())
        if kind == kinds.JSON:
            return self._json_texts(column, cells)[0]
        if kind in kinds.REALS:
            is_single = kind == kinds.FLOAT
            formatted = kinds.real_texts(kinds.reals(values), is_single=is_single, is_short=False)
        elif kind == kinds.TIMESTAMP and self._zone is not None:
            formatted = kinds.moment_texts(column, self._zone(kinds.moments(values)))
            if self._zone.repeats(_minutes(cells)):
                self.risks.add((Risk.REPEATED_HOUR, column.id))
        else:
            formatted = kinds.texts(column, values)
        texts = binary_array(formatted, cells.is_null, pa.binary())
        if holds_unchecked_bytes(column) and (
            pc.match_substring_regex(texts, _UTF8_SEQUENCE).true_count
        ):
            self.risks.add((Risk.UTF8_IN_LATIN1, column.id))
        return texts

    def _json_texts(
        self, column: Column, cells: ColumnCells
    ) -> tuple[pa.Array, dict[int, list[TypedValue]]]:
        """Return the text of each document, and by row the values whose types it does not show."""
        found = json_texts(cells.values, is_untyped=True, has_points=self._has_points)
        if found.has_whole_real and not self._has_points:
            self.risks.add((Risk.WHOLE_DOUBLE_IN_JSON, column.id))
        texts, typed_in, others = [], {}, cells.values.take(found.left).tolist()
        for row, stored in zip(found.left.tolist(), others, strict=True):
            try:
                text, typed = json_for_loading(stored)
            except CorruptionError as e:
                raise DamagedRowError(row, str(e)) from None
            texts.append(self._document_text(column, stored, text).encode())
            if has_replaced_bytes(text):
                self.risks.add((Risk.INEXPRESSIBLE_JSON, column.id))
            if typed:
                typed_in[row] = typed
                self.risks.update(
                    (Risk.TYPED_JSON if each.expression else Risk.INEXPRESSIBLE_JSON, column.id)
                    for each in typed
                    if not each.is_number
                )
        return binary_array(found.completed(texts), cells.is_null, pa.binary()), typed_in

    def _document_text(self, column: Column, stored: bytes, exact: str) -> str:
        """Return the text to write for a JSON document, whose text for loading is `exact`."""
        shown = json_text(stored) if not self._has_points and _POINT_ZERO.search(exact) else exact
        if shown != exact:
            self.risks.add((Risk.WHOLE_DOUBLE_IN_JSON, column.id))
        return shown

    def _add_sums(self, rows: RowBatch, file_format: str) -> None:
        if value_sums.needs_sums(self._rules, file_format):
            self.sums = value_sums.added([self.sums, value_sums.sums_of(self._rules, rows)])


class CsvRows(TextRows):
    """Formats rows as CSV, with a header line of column names."""

    _has_points = False

    @property
    def head(self) -> bytes:
        names = (each.name.text.encode() for each in self._columns)
        quoted_names = (
            b'"' + name.replace(b"\\", b"\\\\").replace(b'"', b'\\"') + b'"' for name in names
        )
        return b",".join(quoted_names) + b"\n"

    def of(self, rows: RowBatch) -> Iterator[memoryview | bytes]:
        pieces: list[pa.Array | bytes] = []
        for column in self._columns:
            texts = self._texts(column, rows.cells(column))
            pieces.append(b"," if pieces else b"")
            if column.type.kind not in kinds.NUMBERS:
                texts = _escaped(texts, ((b"\\", b"\\\\"), (b'"', b'\\"')))
                pieces += _enclosed(texts, b'"', b'"', b"\\N")
            else:
                pieces.append(texts.fill_null(b"\\N") if texts.null_count else texts)
        pieces.append(b"\n")
        joined = _concatenate(pieces, len(rows))
        self._add_sums(rows, "csv")
        yield _data(joined, 0, len(joined))


class SqlRows(TextRows):
    """Formats rows as INSERT statements of up to about one megabyte each."""

    _escapes = (
        (b"\\", b"\\\\"),
        (b"'", b"\\'"),
        (b"\0", b"\\0"),
        (b"\n", b"\\n"),
        (b"\r", b"\\r"),
        (b"\x1a", b"\\Z"),
    )

    @property
    def head(self) -> bytes:
        text = session_settings(UTC)
        if self._rules.needs_zone:
            choice = f"SET {ZONE_VARIABLE}=IFNULL({ZONE_VARIABLE}, "
            text += f"{for_tidb(f'{choice}{SERVER_ZONE})')};\n"
            text += f"/*!40103 {choice}@@global.time_zone)*/;\n"
            text += _set_time_zone(ZONE_VARIABLE)
        return (text + self._set_mode(STRICT_MODE) * self._rules.needs_lenient_mode).encode()

    def of(self, rows: RowBatch) -> Iterator[memoryview | bytes]:
        pieces: list[pa.Array | bytes] = [b"("]
        has_invalid_enum = np.zeros(len(rows), np.bool_)
        for column in self._columns:
            cells = rows.cells(column)
            pieces.append(b"," if len(pieces) > 1 else b"")
            literals = self._literals(column, cells)
            if column.type.kind == kinds.ENUM and (is_invalid := _is_invalid_enum(cells)).any():
                literals = [pc.if_else(is_invalid, b"0", _concatenate(literals, len(rows)))]
                has_invalid_enum |= is_invalid
            if column.type.kind == kinds.TIMESTAMP and self._rules.needs_zone:
                # TiDB Lightning accepts only literals, and skips comments.
                is_real = _minutes(cells) >= 0
                ends = (pc.if_else(is_real, f"/*!40103 {e}*/".encode(), b"") for e in FROM_UTC)
                literals = [next(ends), *literals, next(ends)]
            pieces += literals
        pieces.append(b"),\n")
        joined = _concatenate(pieces, len(rows))
        self._add_sums(rows, "sql")
        memory = memory_beyond_text(self._rules, rows)
        if not (zones := self._own_zones(rows)):
            yield from self._in_modes(joined, memory, has_invalid_enum)
            return
        zones[ZONE_VARIABLE] = sorted(set(range(len(rows))).difference(*zones.values()))
        for zone, own in zones.items():
            yield _set_time_zone(zone).encode()
            if own:
                yield from self._in_modes(joined.take(own), memory[own], has_invalid_enum[own])

    def _own_zones(self, rows: RowBatch) -> dict[str, list[int]]:
        """Group the rows that may be in a repeated hour by the SQL for a zone that keeps them."""
        if not self._rules.needs_zone or not (columns := self._rules.timestamps):
            return {}
        minutes = np.stack([_minutes(rows.cells(each)) for each in columns], axis=1)
        zones: dict[str, list[int]] = {}
        for row in np.flatnonzero(repeats_in_some_zone(minutes).any(axis=1)).tolist():
            own = minutes[row][minutes[row] >= 0].astype("datetime64[m]")
            times = [f"'{each}:00'".replace("T", " ") for each in own]
            is_safe = " AND ".join(survives_in(each, ZONE_VARIABLE) for each in times)
            zone = f"IF({is_safe}, {ZONE_VARIABLE}, {offset_at(times[0], ZONE_VARIABLE)})"
            zones.setdefault(zone, []).append(row)
        return zones

    def _in_modes(
        self, joined: pa.Array, memory: I64, has_invalid_enum: Mask
    ) -> Iterator[memoryview | bytes]:
        if not has_invalid_enum.any():
            yield from self._statements(joined, memory)
            return
        # Strict mode rejects the error value of an ENUM, so these rows are loaded without it.
        yield from self._statements(joined.filter(~has_invalid_enum), memory[~has_invalid_enum])
        yield self._set_mode(LENIENT_MODE).encode()
        yield from self._statements(joined.filter(has_invalid_enum), memory[has_invalid_enum])
        yield self._set_mode(STRICT_MODE).encode()

    def _set_mode(self, mode: str) -> str:
        """Return the statement for a SQL mode. Only `load.sh` relaxes it, as it checks the rows."""
        if self._rules.needs_lenient_mode:
            return f"/*!40101 SET SQL_MODE=IFNULL({MODE_VARIABLE}, '{mode}')*/;\n"
        return _set_sql_mode(mode)

    def _statements(self, joined: pa.Array, memory: I64) -> Iterator[memoryview | bytes]:
        """Group formatted rows into INSERT statements of about one megabyte, and yield their bytes.

        Each row in `joined` must end with a comma and a newline. A statement ends earlier if the
        `memory` that its rows need in TiDB is too much for one transaction.
        """
        names = ",".join(quoted(each.name.text) for each in self._columns)
        prefix = f"INSERT INTO {quoted(self._table)} ({names}) VALUES\n".encode()
        ends = np.frombuffer(joined.buffers()[1], np.int32)[joined.offset :][: len(joined) + 1]
        needed = np.concatenate(([0], np.cumsum(memory)))
        first = 0
        while first < len(joined):
            last = int(np.searchsorted(ends, ends[first] + _STATEMENT_BYTES, "right")) - 1
            fitting = int(np.searchsorted(needed, needed[first] + TRANSACTION_BYTES, "right")) - 1
            last = max(min(last, fitting), first + 1)
            yield prefix
            yield _data(joined, first, last)[:-2]
            yield b";\n"
            first = last

    def _literals(self, column: Column, cells: ColumnCells) -> list[pa.Array | bytes]:
        """Format the values `cells` of one column as SQL literals for INSERT statements.

        Return a list of fragments, each either an array with one string per row or constant bytes
        such as a quote. Concatenating the fragments gives each row's literal.
        """
        if column.type.kind in kinds.NUMBERS:
            texts = self._texts(column, cells)
            return [texts.fill_null(b"NULL") if texts.null_count else texts]
        if column.type.kind == kinds.SET and "" in (column.type.elements or ()):
            numbers = pa.array(kinds.unsigned(cells.values), mask=cells.is_null)
            return [numbers.cast(pa.string()).cast(pa.binary()).fill_null(b"NULL")]
        if is_bytes(column):
            return _hexadecimal(column, cells)
        if column.type.kind == kinds.JSON:
            return self._json_literals(column, cells)
        texts = self._texts(column, cells)
        literals = self._strings(texts)
        if holds_unchecked_bytes(column):
            is_ascii = pc.string_is_ascii(texts.view(pa.string())).fill_null(True)
            if is_ascii.false_count:
                both = (literals, _hexadecimal(column, cells))
                return [pc.if_else(is_ascii, *(_concatenate(each, len(texts)) for each in both))]
        return literals

    def _strings(self, texts: pa.Array) -> list[pa.Array | bytes]:
        return _enclosed(_escaped(texts, self._escapes), b"'", b"'", b"NULL")

    def _json_literals(self, column: Column, cells: ColumnCells) -> list[pa.Array | bytes]:
        texts, typed_in = self._json_texts(column, cells)
        literals = self._strings(texts)
        if not typed_in:
            return literals
        wrappers = (json_wrapper(typed_in.get(row, [])) for row in range(len(texts)))
        before, after = zip(*wrappers, strict=True)
        return [pa.array(before, pa.binary()), *literals, pa.array(after, pa.binary())]


def session_settings(time_zone: str) -> str:
    """Return the SET statements that make a server load exported rows without altering values.

    `time_zone` is a valid zone name or offset.
    """
    return (
        "/*!40101 SET NAMES utf8mb4*/;\n"
        "/*!40014 SET FOREIGN_KEY_CHECKS=0*/;\n"
        f"{_set_sql_mode(STRICT_MODE)}"
        f"{_set_time_zone(string_literal(time_zone))}"
        "/*!40101 SET AUTOCOMMIT=1*/;\n"
        f"{for_tidb(f'SET {TIDB_SETTINGS}')};\n"
    )


def _set_time_zone(zone: str) -> str:
    return f"/*!40103 SET TIME_ZONE={zone}*/;\n"


def _minutes(cells: ColumnCells) -> I64:
    """Return the Unix time of each TIMESTAMP in minutes, or -1 for NULL and the zero value."""
    found = kinds.moments(cells.values)
    return np.where(found.is_real & ~cells.is_null, found.days * 1440 + found.second // 60, -1)


def _set_sql_mode(mode: str) -> str:
    return f"/*!40101 SET SQL_MODE='{mode}'*/;\n"


def _is_invalid_enum(cells: ColumnCells) -> Mask:
    """Return a boolean array that marks the invalid ENUM values, which TiDB stores as 0."""
    is_invalid: Mask = (kinds.unsigned(cells.values) == 0) & ~cells.is_null
    return is_invalid


def _hexadecimal(column: Column, cells: ColumnCells) -> list[pa.Array | bytes]:
    texts = binary_array(in_hex(kinds.texts(column, cells.values)), cells.is_null, pa.binary())
    return _enclosed(texts, b"x'", b"'", b"NULL")


def _enclosed(texts: pa.Array, before: bytes, after: bytes, null: bytes) -> list[pa.Array | bytes]:
    """Put the quotes `before` and `after` around each value of a column; write `null` for a NULL.

    Return the result in pieces for `_concatenate` to join. A piece is either an array with one
    string per row, or bytes that are the same for every row.
    """
    if not texts.null_count:
        return [before, texts, after]
    enclosed = pc.binary_join_element_wise(before, texts, after, b"")
    return [enclosed.fill_null(null)]


def _escaped(texts: pa.Array, escapes: Sequence[tuple[bytes, bytes]]) -> pa.Array:
    """Replace the special characters in each string of `texts` with their escape sequences.

    `escapes` has (character, escape sequence) pairs, which are applied in order.
    """
    data = texts.buffers()[2]
    contents = b"" if data is None else memoryview(data).obj
    if not isinstance(contents, bytes):
        contents = memoryview(data).tobytes() if data is not None else b""
    for special, escape in escapes:
        if special in contents:
            texts = pc.replace_substring(texts, special, escape)
    return texts


def _concatenate(pieces: Sequence[pa.Array | bytes], count: int) -> pa.Array:
    """Build `count` strings, one per row, by concatenating the fragments in `pieces`.

    An Arrow array contributes one element to each row. Constant bytes are repeated in every row.
    """
    merged: list[pa.Array | bytes] = []
    for piece in pieces:
        if isinstance(piece, bytes) and merged and isinstance(merged[-1], bytes):
            merged[-1] += piece
        else:
            merged.append(piece)
    if all(isinstance(piece, bytes) for piece in merged):
        return pa.array([b"".join(merged)] * count, pa.binary())
    return pc.binary_join_element_wise(*merged, b"")


def _data(texts: pa.Array, first: int, last: int) -> memoryview:
    ends = np.frombuffer(texts.buffers()[1], np.int32)[texts.offset :]
    return memoryview(texts.buffers()[2])[int(ends[first]) : int(ends[last])]
