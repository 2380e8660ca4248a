"""Builds the statements that turn a row from its current values into the wanted ones.

A `Row` is a tuple of SQL literals: first the columns that a statement can set, then the stored
generated columns. Its last field locates the row: the key in hexadecimal, a space, and the SQL
condition that selects the row.
"""

from __future__ import annotations

import re
from calendar import monthrange
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from itertools import compress, repeat
from operator import ne

from msgspec import Struct
from msgspec.structs import replace

from bkctl.export.formats.value_literals import INVALID_ENUM, NULL, for_any_zone, for_utc
from bkctl.history.changes import decoding
from bkctl.history.schemas import Definition
from bkctl.history.undo.accounts import AccountColumns
from bkctl.history.undo.analysis.column_history import ColumnHistory
from bkctl.history.undo.decide import Row
from bkctl.history.undo.rules.partial_indexes import is_covered
from bkctl.history.undo.rules.row_ids import row_id_of, substitute
from bkctl.history.undo.steps import Action, Step, Values
from bkctl.tidb.rewrite.expressions import UNKNOWN_VALUE, Expressions, Literals
from bkctl.tidb.rewrite.write_rules import UTC, exact_value
from bkctl.tidb.schema.ddl import quoted, string_literal
from bkctl.tidb.schema.partial_indexes import NO_INDEX, parse_condition
from bkctl.tidb.schema.table_info import ON_UPDATE_NOW, Column, Index
from bkctl.tidb.tablecodec import table_of
from bkctl.tidb.values import decode_column as kinds
from bkctl.tidb.values.table_decoder import TableRows

_ROW_ID = "_tidb_rowid"
# It encloses a form's placeholders. No name has it, because it is not valid in UTF-8.
_CUT = "\ud800"
_DATE = re.compile(r"(\d{4})-(\d\d)-(\d\d)")
_JSON = "CAST(", " AS JSON)"
_MOST_FORMS = 64
_DELETE, _UPDATE, _INSERT = Action.DELETE, Action.UPDATE, Action.INSERT
_OUTCOMES = {each: each.name.lower() for each in Action}
_ABSENT = repeat(None)


class _Form(Struct, frozen=True):
    """What the UPDATE or DELETE statements of rows with the same changed columns have in common.

    The statement is `head`, and then for each slot a value and a text. A slot has the value's
    position among the current values, the wanted values and the row's condition, then the value's
    column or -1 for the condition, and then the text. `checked` are the columns to verify.
    """

    head: str
    slots: Sequence[tuple[int, int, str]]
    checked: Sequence[int]


def key_of(row: Row) -> bytes:
    """Return the raw key under which a row is stored."""
    return bytes.fromhex(row[-1].partition(" ")[0])


def condition_of(row: Row) -> str:
    """Return the SQL condition that selects a row."""
    return row[-1].partition(" ")[2]


class TableStatements:
    """Builds SQL for the rows of a table, according to its newest definition.

    These attributes have positions in `columns`:

    - `places`: of each column, by its name in lowercase.
    - `primary`: of the primary key's columns.
    - `automatic`: of the columns with ON UPDATE CURRENT_TIMESTAMP.
    - `numeric`: of numbers and times.
    - `content`: of the columns that stay as they are when a row only moves to another key.

    `stored` are the columns of a row, and `generated` the positions of the generated ones.
    `safe_row_id` returns the row ID under which to insert a row, and `has_substitutes` means that
    an earlier undo has used other IDs than the rows had.
    """

    def __init__(
        self,
        definition: Definition,
        column_history: ColumnHistory,
        safe_row_id: Callable[[int], int] = lambda row_id: row_id,
        *,
        has_substitutes: bool = False,
    ) -> None:
        self._definition, self._safe_row_id = definition, safe_row_id
        self.column_history = column_history
        self.has_substitutes = has_substitutes
        info, self.model = definition.info, definition.model
        self.name = info.full_name
        self.expressions = Expressions(self.model)
        self.columns = self.expressions.written
        self._lenient = f"sql_mode = '{self.expressions.lenient_mode}'"
        self.is_clustered, self.is_partitioned = self.model.is_clustered, bool(info.partitions)
        self._names = [quoted(each.name.text) for each in self.columns]
        generated = [each for each in self.model.columns if each.generated_expr_string]
        self.stored = [*self.columns, *(each for each in generated if each.generated_stored)]
        self._folded = [each.name.folded for each in self.stored]
        self._exact = [exact_value(each) for each in self.stored]
        self._enums = [n for n, each in enumerate(self.columns) if each.type.kind == kinds.ENUM]
        self.places = {each.name.folded: n for n, each in enumerate(self.columns)}
        self._accounts = AccountColumns.of(self.name, self.places)
        self.primary = self.sources_of(each.name.folded for each in self.model.primary_columns)
        self._dates = self.sources_of(self.expressions.partition_dates)
        self.automatic = {n for n, each in enumerate(self.columns) if each.has(ON_UPDATE_NOW)}
        self.generated = range(len(self.columns), len(self.stored))
        self._inputs = {n: self.sources_of([self._folded[n]]) for n in self.generated}
        numeric = kinds.NUMBERS | kinds.MOMENTS
        self.numeric = {n for n, each in enumerate(self.columns) if each.type.kind in numeric}
        fixed = {*self.sources_of(self._placing_columns()), *self.automatic}
        self.content = [n for n in range(len(self.columns)) if n not in fixed]
        self._everything = range(len(self.columns))
        self._labels = [each.name.text for each in self.columns]
        self._tests = [f" AND {each} <=> " for each in self._exact]
        self._inserted = ", ".join([*self._names, *[_ROW_ID] * (not self.is_clustered)])
        self._all_checked = self._checked(self._everything)
        self._forms: dict[tuple[object, ...], _Form] = {}
        self._may_be_lenient = bool(self._dates or self.expressions.has_row_expressions)
        self._binary = {n for n, each in enumerate(self.columns) if _is_binary(each)}
        self._table = quoted(info.database.name, info.name)
        self._conditions = {
            each.id: parse_condition(each.condition)
            for each in self.model.index_info or ()
            if each.condition
        }
        # Row IDs are not unique across partitions after EXCHANGE PARTITION.
        self._partitions: dict[int | None, str] = {
            each.id: f" PARTITION ({quoted(each.name)})" for each in info.partitions
        }
        self._only_source = "" if self._partitions else self._source(())

    def sources_of(self, names: Iterable[str]) -> list[int]:
        """Return the positions of the columns `names`; a generated column stands for its inputs."""
        known = (name for name in names if name in self.expressions.columns)
        return sorted({self.places[one] for name in known for one in self.expressions.inputs(name)})

    def unique_indexes(self) -> list[list[int]]:
        """Return the column positions of each unique index.

        Partial indexes are omitted, and so are indexes that contain the clustered primary key.
        """
        found = (
            self.sources_of(each.name.folded for each in index.columns)
            for index in self.model.indexes
            if index.is_unique and not index.condition
        )
        return [each for each in found if not (self.is_clustered and {*self.primary} <= {*each})]

    def has_entry(self, index: Index, row: Literals) -> bool | None:
        """Return whether `index` covers a row, or None if only TiDB can tell."""
        if not index.condition:
            return True
        condition = self._conditions[index.id]
        if condition is None or (n := self.places.get(condition.column)) is None:
            return None
        return is_covered(condition, self.columns[n], row[condition.column])

    def _placing_columns(self) -> list[str]:
        """Return the names of the columns that can determine a row's key."""
        primary = [each.name.folded for each in self.model.primary_columns]
        if self.is_clustered:
            return primary
        if not self.is_partitioned or (partition := self.model.partition) is None:
            return []
        named = self.expressions.partition_columns(partition)
        return named or primary

    def stored_rows(
        self, images: Sequence[tuple[bytes, bytes]]
    ) -> AbstractContextManager[TableRows]:
        """Decode (row key, stored value) pairs into columns, for use in a `with` block."""
        return decoding(self._definition, [key for key, _ in images], [row for _, row in images])

    def decode(self, images: Sequence[tuple[bytes, bytes]]) -> list[Row]:
        """Decode pairs of a row key and stored value into rows of SQL literals."""
        keys = [key for key, _ in images]
        with self.stored_rows(images) as rows:
            values = {each.id: self.literals(each, rows) for each in self.stored}
            places = self.places_of(keys, rows, values)
        return list(zip(*values.values(), places, strict=True))

    def places_of(
        self, keys: Sequence[bytes], rows: TableRows, known: Mapping[int, list[str]]
    ) -> list[str]:
        """Return the last field of each row. `known` has some columns' literals, by their IDs."""
        if not self.is_clustered:
            return [f"{key.hex()} {self._row_id_condition(row_id_of(key))}" for key in keys]
        places = list(map(bytes.hex, keys))
        for n, each in enumerate(self.model.primary_columns):
            head = f"{' AND' if n else ''} {_key_comparison(each)} "
            own = known.get(each.id) or self.literals(each, rows)
            places = [f"{a}{head}{b}" for a, b in zip(places, own, strict=True)]
        return places

    @property
    def pinned(self) -> set[int]:
        """The positions of the columns that an UPDATE depends on, even if it does not set them."""
        if self.automatic or self._accounts or self.expressions.needs_zone:
            return set(range(len(self.stored)))
        return {*self.primary, *self._dates, *self.generated}

    def widened(self, columns: Sequence[int], narrow: Row | None) -> Row:
        """Return a narrow row of the `columns` as a row in which the other literals are empty."""
        assert narrow is not None
        row = [""] * (len(self.stored) + 1)
        for n, literal in zip(columns, narrow, strict=False):
            row[n] = literal
        row[-1] = narrow[-1]
        return tuple(row)

    def narrow_step(self, columns: Sequence[int], current: Row | None, wanted: Row | None) -> Step:
        """Return the UPDATE that `steps` would, from narrow rows of the `columns`."""
        changed = tuple(compress(columns, map(ne, current or (), wanted or ())))
        now = self.widened(columns, current)
        return self._step(_UPDATE, changed, (now, now, self.widened(columns, wanted)), UTC)

    def literals(self, column: Column, rows: TableRows) -> list[str]:
        """Return a column's values as SQL literals, in the form that `decode` uses."""
        found = self.column_history.literals(column, rows)
        if self.expressions.needs_zone:
            return [for_any_zone(column, each) for each in found]
        return found

    def _row_id_condition(self, row_id: int) -> str:
        if row_id < 0 or (not self.has_substitutes and self._safe_row_id(row_id) == row_id):
            return f"{_ROW_ID} = {row_id}"
        return f"{_ROW_ID} IN ({row_id}, {substitute(row_id)})"

    def by_name(self, row: Row) -> Literals:
        """Return a row's stored values by the names of their columns in lowercase."""
        return dict(zip(self._folded, row, strict=False))

    def with_generated(self, wanted: Row, before: Row | None, current: Row | None) -> Row:
        """Return the row `wanted` with generated column values that match their input columns.

        Each value is copied from `before` or `current` if the inputs agree, or is marked unknown.
        """
        row = list(wanted)
        for n, inputs in self._inputs.items():
            same = (one for one in (before, current) if one and _agree(one, wanted, inputs))
            known = [each[n] for each in same]
            if wanted[n] not in known:
                row[n] = known[0] if known else UNKNOWN_VALUE
        return tuple(row)

    def can_update(self, current: Row, wanted: Row) -> bool:
        """Return whether an UPDATE can turn `current` into `wanted`, without DELETE and INSERT.

        The key must stay the same, and a generated column can change only with one of its inputs.
        """
        if current[-1] != wanted[-1] and key_of(current) != key_of(wanted):
            return False
        for n, inputs in self._inputs.items():
            if current[n] != wanted[n] and _agree(current, wanted, inputs):
                return False
        return True

    def describe(
        self, columns: Iterable[int], before: Row | None, after: Row | None, now: Row | None
    ) -> list[Values]:
        """Return the name and values of each column at the positions `columns`, for a report.

        `before` and `after` are the row before and after the change to revert.
        """
        if self.expressions.needs_zone:
            before, after, now = (row and (*map(for_utc, row),) for row in (before, after, now))
        names = self._labels
        if columns is self._everything:
            return list(map(Values, names, before or _ABSENT, after or _ABSENT, now or _ABSENT))
        return [
            Values(
                names[n],
                before[n] if before else None,
                after[n] if after else None,
                now[n] if now else None,
            )
            for n in columns
            if n < len(names)
        ]

    def steps(
        self,
        after: Row | None,
        current: Row | None,
        wanted: Row | None,
        *,
        replaces: bool,
        is_uncertain: bool,
        time_zone: str = UTC,
    ) -> list[Step]:
        """Return the statements that change a row from `current` to `wanted` in `time_zone`.

        If the row's key changes or `replaces` is set, the row is deleted and inserted again, so
        that rows can exchange unique values in any order. With `is_uncertain`, an UPDATE requires
        all columns to have their `current` values. `after` is the row after the unwanted change,
        for conflict reports.
        """
        everything, rows = self._everything, (after, current, wanted)
        if current and wanted and not replaces and self.can_update(current, wanted):
            columns = tuple(compress(everything, map(ne, current, wanted)))
            return [self._step(_UPDATE, columns, rows, time_zone, is_uncertain)]
        steps = []
        if current is not None:
            steps.append(self._step(_DELETE, everything, rows, time_zone))
        if wanted is not None:
            steps.append(self._step(_INSERT, everything, rows, time_zone))
        return steps

    def _step(
        self,
        action: Action,
        columns: Sequence[int],
        rows: tuple[Row | None, Row | None, Row | None],
        time_zone: str,
        is_uncertain: bool = False,
    ) -> Step:
        after, current, wanted = rows
        row = wanted if action is _INSERT else current
        assert row is not None
        source, where = self._only_source or self._source(row), condition_of(row)
        if action is _INSERT:
            parts, checked = self._insert(row), self._all_checked
        else:
            form = self._form(action, source, columns, is_uncertain)
            parts, checked = self._fill(form, (*row, *(wanted or ()), where)), form.checked
        reverted = "" if wanted is None else self._having("TRUE", wanted, checked)
        outcome = _OUTCOMES[action]
        if current and wanted:
            outcome = "" if action is _INSERT else "update"
        described = self.describe(columns, wanted, after, current)
        step = Step(action, self.name, source, where, parts, reverted, described, outcome)
        if time_zone != UTC:
            step = replace(step, settings=[f"time_zone = {string_literal(time_zone)}"])
        written = None if action is _DELETE else wanted
        if self._accounts:
            removed = None if action is _INSERT else current
            step = replace(step, accounts=self._accounts.changes(removed, written))
        if self._may_be_lenient or (self._enums and written and INVALID_ENUM in written):
            return self._with_mode(step, row, written, columns)
        return step

    def _with_mode(self, step: Step, row: Row, written: Row | None, columns: Sequence[int]) -> Step:
        """Return `step` with the SQL mode and the checks that it needs to leave `written`."""
        needs_lenient = False
        for n in self._dates:
            needs_lenient |= _is_odd_date(row[n]) or bool(written and _is_odd_date(written[n]))
        for n in self._enums:
            needs_lenient |= bool(written and written[n] == INVALID_ENUM and n in columns)
        # No check would notice that a lenient mode has cut a generated value that is unknown.
        is_known = not written or UNKNOWN_VALUE not in written
        if needs_lenient or (self.expressions.has_row_expressions and is_known):
            settings = [*step.settings, self._lenient]
            step = replace(step, settings=settings, may_be_strict=not needs_lenient)
        return step if written is None else self._verified(step, written, columns)

    def _verified(self, step: Step, wanted: Row, columns: Sequence[int]) -> Step:
        """Return `step` with the queries that check values that TiDB computes or may adjust."""

        def query(doubtful: Sequence[int]) -> str:
            condition = self._having(step.row, wanted, doubtful)
            return f"SELECT 1 FROM {step.source} WHERE {condition}" if doubtful else ""

        computed = [
            n
            for n, inputs in self._inputs.items()
            if wanted[n] != UNKNOWN_VALUE
            and (step.action is Action.INSERT or not {*columns, *self.automatic}.isdisjoint(inputs))
        ]
        assigned = columns if step.action is Action.INSERT else self._checked(columns)
        if step.may_be_strict:
            return replace(step, check=query(computed), lenient_check=query(assigned))
        is_lenient = self._lenient in step.settings
        return replace(step, check=query([*computed, *assigned] if is_lenient else computed))

    def _source(self, row: Row) -> str:
        """Return the FROM clause of a statement that finds `row` by its key."""
        return self._target(row) + NO_INDEX * bool(self._conditions)

    def _target(self, row: Row) -> str:
        if not self._partitions:
            return self._table
        return self._table + self._partitions[table_of(key_of(row))]

    def _insert(self, row: Row) -> list[str]:
        values = row[: len(self.columns)]
        if not self.is_clustered:
            # With its old row ID, the row cannot be inserted twice.
            values += (str(self._safe_row_id(row_id_of(key_of(row)))),)
        head = f"INSERT INTO {self._target(row)} ({self._inserted}) VALUES "
        return [head, f"({', '.join(values)})", ""]

    def _form(
        self, action: Action, source: str, columns: Sequence[int], is_uncertain: bool
    ) -> _Form:
        if form := self._forms.get(key := (action, source, columns, is_uncertain)):
            return form
        # Each placeholder is a value's position, and a row's last field is its place.
        width = len(self.stored) + 1
        marks = tuple(f"{_CUT}{n}{_CUT}" for n in range(2 * width))
        current, wanted = marks[:width], marks[width:]
        if action is _UPDATE:
            statement = self._update(source, current, wanted, columns, is_uncertain=is_uncertain)
        else:
            statement = f"DELETE FROM {source} WHERE {self._expecting(current, columns)}"
        head, *rest = statement.split(_CUT)
        pairs = zip(map(int, rest[::2]), rest[1::2], strict=True)
        slots = [(at, -1 if at < 0 else at % width, text) for at, text in pairs]
        if len(self._forms) == _MOST_FORMS:
            self._forms.clear()
        form = self._forms[key] = _Form(head, slots, self._checked(columns))
        return form

    def _fill(self, form: _Form, values: Row) -> list[str]:
        """Return a statement's `parts`. A value is a part of its own if a CASE preserves it."""
        parts = [form.head]
        for at, n, text in form.slots:
            literal = values[at]
            if n < 0 or literal[0] == "'" or self._is_plain(literal, n):
                parts += literal, text
            elif literal.startswith(f"{_JSON[0]}'") and literal.endswith(_JSON[1]):
                parts[-1] += _JSON[0]
                parts += literal[len(_JSON[0]) : -len(_JSON[1])], _JSON[1] + text
            else:
                parts[-1] += literal + text
        return parts

    def _is_plain(self, literal: str, n: int) -> bool:
        if n in self.numeric and (digits := literal.lstrip("-"))[0].isdigit():
            return len(digits) < 19 or not digits.isdigit() or int(digits) < 1 << 63
        return literal == NULL or (n in self._binary and not literal.lstrip("-").isdigit())

    def _update(
        self, source: str, current: Row, wanted: Row, columns: Sequence[int], *, is_uncertain: bool
    ) -> str:
        checked, names = self._checked(columns), self._names
        assignments = [f"{names[n]} = {wanted[n]}" for n in checked]
        # A column with ON UPDATE CURRENT_TIMESTAMP is assigned, so that TiDB does not set it.
        for n in sorted(self.automatic.difference(checked)):
            if n in columns:
                value = f"IF({names[n]} <=> {current[n]}, {wanted[n]}, {names[n]})"
            else:
                value = names[n]
            assignments.append(f"{names[n]} = {value}")
        expected = range(len(self.columns)) if is_uncertain else checked
        condition = self._expecting(current, expected)
        if unchecked := sorted(self.automatic.difference(expected)):
            # If only these have changed meanwhile, a client has set the same values on purpose.
            known = {*unchecked, *expected, *(self.primary if self.is_clustered else ())}
            others = [n for n in range(len(self.columns)) if n not in known]
            same_times, same_rest = (
                " AND ".join(self._comparisons(current, each)) for each in (unchecked, others)
            )
            condition += f" AND ({same_times} OR NOT ({same_rest or 'TRUE'}))"
        return f"UPDATE {source} SET {', '.join(assignments)} WHERE {condition}"

    def _checked(self, columns: Sequence[int]) -> Sequence[int]:
        """Return `columns` without the ON UPDATE columns, unless no other column would remain."""
        return [n for n in columns if n not in self.automatic] or columns

    def _having(self, where: str, row: Row, columns: Iterable[int]) -> str:
        parts, tests = [where], self._tests
        for n in columns:
            parts += tests[n], row[n]
        return "".join(parts)

    def _expecting(self, row: Row, columns: Iterable[int]) -> str:
        """Return a statement's condition: the row is there, and has its values in `columns`."""
        return self._having(f"{_CUT}-1{_CUT}", row, columns)

    def _comparisons(self, row: Row, columns: Iterable[int]) -> list[str]:
        return [f"{self._exact[n]} <=> {row[n]}" for n in columns]


def _is_odd_date(literal: str) -> bool:
    """Return whether a literal is a date that the calendar does not have."""
    if (found := _DATE.search(literal)) is None:
        return False
    year, month, day = map(int, found.groups())
    return not (year and 0 < month <= 12 and 0 < day <= monthrange(year, month)[1])


def _is_binary(column: Column) -> bool:
    return column.type.kind in kinds.TEXTS and column.type.charset == "binary"


def _agree(one: Row, other: Row, columns: Iterable[int]) -> bool:
    return all(one[n] == other[n] for n in columns)


def _key_comparison(column: Column) -> str:
    """Return the start of a SQL comparison on a key column: its quoted name and `=` or `<=>`.

    Text columns need `<=>`. With `=`, TiDB would propagate the constant into the rest of the WHERE
    clause, and a byte-exact comparison there would miss changed trailing spaces.
    """
    name = quoted(column.name.text)
    return f"{name} {'=' if exact_value(column) == name else '<=>'}"
