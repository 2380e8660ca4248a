"""Tests that an undo has the same plan, whether or not it formats the unchanged columns."""

from __future__ import annotations

import contextlib
import json
import sqlite3
from functools import partial
from random import Random

import pytest

from bkctl.errors import CorruptionError
from bkctl.history.model import Version
from bkctl.history.undo.analysis import narrow_updates, table_writes
from bkctl.history.undo.analysis.narrow_updates import NarrowUpdates
from bkctl.history.undo.analysis.survey import UndoRequest
from bkctl.history.undo.plan import plan_undo
from bkctl.history.undo.statements import TableStatements
from bkctl.history.undo.steps import UndoPlan
from bkctl.tidb.schema.meta_reader import DatabaseInfo, read_table
from bkctl.tidb.schema.table_info import PRIMARY
from tests.history.undo.world import MemoryHistory, World
from tests.support.soak import rounds
from tests.tidb import made
from tests.tidb.made_rows import MadeColumn, stored_row
from tests.tidb.sql_values import random_type, signed

TXN = 10
CHANGES = (
    "UPDATE p SET a = a + 1000",
    "UPDATE p SET a = b, b = a WHERE id % 3",
    "UPDATE p SET id = id + 500 WHERE id % 7 = 0 AND id < 500",
    "UPDATE c SET u = u + 1000 WHERE id % 2",
    "UPDATE c SET v = v + id, w = NULL",
    "DELETE FROM p WHERE id % 11 = 0",
    "DELETE FROM c WHERE id % 5 = 0",
)


def contents(plan):
    with contextlib.closing(plan.database):
        remarks = [*plan.conflicts(), *plan.later_writes(), *plan.assumptions()]
        return [*plan.steps()], remarks, plan.counts, plan.left_out, plan.remaining


def narrow_rows_in(planned):
    """Check that `planned` makes the same plan without narrow rows, and count them."""
    made_steps, step = [], TableStatements.narrow_step
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(TableStatements, "narrow_step", lambda *e: made_steps.append(1) or step(*e))
        found = contents(planned())
        patch.setattr(NarrowUpdates, "of", lambda *_: None)
        assert found == contents(planned())
    return len(made_steps)


def plan_of(tables, versions, *, overwrites=False):
    """Plan the undo of TXN. `tables` are the first definition, and any that follows TXN."""
    first, *later = (json.dumps(each).encode() for each in tables)
    versions = versions | {
        made.meta_key(b"DB:1", b"Table:100"): [Version(21, 20, e) for e in later]
    }
    history = MemoryHistory([read_table(DatabaseInfo(1, "d", {}), first)], versions, TXN, 99)
    plan = UndoPlan(sqlite3.connect(":memory:"))
    plan_undo(history, None, UndoRequest(frozenset({TXN}), 99, overwrites), plan)
    return plan


def table_of(columns, *, is_clustered=True):
    cols = [made.column(1, "id", PRIMARY * is_clustered, 8) | {"default": None}, *columns]
    cols = [each | {"offset": n} for n, each in enumerate(cols)]
    return made.table_info(100, "t", cols=cols, index_info=[], pk_is_handle=is_clustered)


def random_history(rng):
    """Return the definitions and versions of a table with random types, formats and writes."""
    types, first = [random_type(rng) for _ in range(7)], rng.choice((2, 250))
    columns = [MadeColumn(first + n, f"c{n}", rng.choice(types)) for n in range(14)]
    for column in columns[:4]:
        value = column.type.make(rng)
        column.default = value if value.default is not None else None
    if rng.random() < 0.3:
        columns[4].more = {"generated_expr_string": "`c5`", "generated_stored": True}
        columns[4].more["dependences"] = {"c5": {}}
    documents, is_clustered = [each.document(0, 0) for each in columns], rng.random() < 0.8
    ddl = rng.choice(([documents], [documents, documents[:-1]], [documents[1:], documents]))
    has_gaps, is_mixed = rng.random() < 0.5, rng.random() < 0.5

    def changed(row, some):
        return row | {e.id: e.type.make(rng) if rng.random() < 0.9 else None for e in some}

    def stored(row):
        if row is None or is_mixed:
            return row and stored_row(row, rng)
        return made.row_v2({id: value and value.row for id, value in row.items()})

    olds = [changed({}, columns[rng.randrange(5) * has_gaps :]) for _ in range(40)]
    news = [changed(each, rng.sample(columns, rng.randrange(3))) for each in olds]
    # Three rows exchange their keys, and store the defaults that they showed.
    defaults = {each.id: each.default for each in columns[:4]}
    news[3:6] = (defaults | olds[n] for n in (4, 5, 3))
    if rng.random() < 0.3:
        news[7], olds[9] = None, None
        news[9] = rng.choice((news[9], olds[7]))
    versions = {}
    for id, (old, new) in enumerate(zip(olds, news, strict=True)):
        own = [Version(2, 1, stored(old)), Version(TXN + 1, TXN, stored(new))]
        if new and rng.random() < 0.2:
            later = rng.choice((None, changed(new, rng.sample(columns, 3))))
            own.append(Version(31 + 2 * id % 60, 30 + 2 * id % 60, stored(later)))
        elif rng.random() < 0.1:
            own.append(Version(97, 96, None, is_lock=True))
        versions[made.row_key(100, made.number(id))] = own
    return [table_of(each, is_clustered=is_clustered) for each in ddl], versions


@pytest.mark.thorough
def test_random_types_formats_and_ddl_give_the_same_plan(monkeypatch):
    narrow = 0
    for seed in range(rounds(6, 200)):
        tables, versions = random_history(Random(seed))
        monkeypatch.setattr(table_writes, "BATCH_ROWS", (8192, 34)[seed % 3 == 1])
        monkeypatch.setattr(narrow_updates, "_CELLS_AT_ONCE", (4096, 300)[seed % 3 == 2])
        narrow += narrow_rows_in(partial(plan_of, tables, versions, overwrites=seed % 4 == 0))
    assert narrow > 30


def test_rows_that_exchange_keys_are_found_however_their_values_are_stored():
    for seed in range(rounds(12, 100)):
        rng = Random(seed)
        columns = [MadeColumn(n, f"c{n}", random_type(rng)) for n in range(3, 10)]
        common = {each.id: each.type.make(rng) for each in columns}
        for each in columns[:3]:
            each.default = common[each.id] if common[each.id].default is not None else None
        common[9] = None
        sparse = {e.id: common[e.id] for e in columns[:-1] if e.default is None}
        versions = {
            made.row_key(100, made.number(id)): [
                Version(2, 1, stored_row(sparse | {2: signed(id)}, rng)),
                Version(TXN + 1, TXN, stored_row(common | {2: signed((id + 1) % 3)}, rng)),
            ]
            for id in range(3)
        }
        table = table_of([made.column(2, "n", 0, 8), *(each.document(0, 0) for each in columns)])
        # Such rows are reverted only if none of their columns has changed again.
        assert narrow_rows_in(partial(plan_of, [table], versions)) == 0


def test_unique_indexes_and_foreign_keys_give_the_same_plan():
    narrow = 0
    for seed, change in enumerate(CHANGES):
        rng, ids = Random(seed), range(1, 41)
        with contextlib.closing(World(p="id a b d e f", c="id u! parent>p v w x y z")) as world:
            parents = (f"({id}, {rng.randrange(6)}, {rng.randrange(6)}, 1, 2, {id})" for id in ids)
            children = (f"({id}, {id}, {rng.choice(ids)}, 0, 1, 2, 3, {id})" for id in ids)
            world.commit(
                f"INSERT INTO p VALUES {', '.join(parents)}",
                f"INSERT INTO c VALUES {', '.join(children)}",
            )
            txn = world.commit(change, "UPDATE c SET x = -id WHERE id % 4 = 0")
            world.commit(
                "UPDATE p SET a = 77 WHERE id % 9 = 0",
                "UPDATE c SET u = 199 WHERE id = 3",
            )
            narrow += narrow_rows_in(partial(world.plan, txn))
    assert narrow > 80


@pytest.mark.parametrize(
    ("kind", "corrupt"),
    [
        (8, bytes(9)),
        (5, bytes(3)),
        (12, bytes(9)),
        (245, b"\x03\xff"),
        (246, b"\x05"),
        (225, b"\x07"),
    ],
)
def test_corrupt_value_in_an_unchanged_column_is_still_reported(monkeypatch, kind, corrupt):
    table = table_of([made.column(n, f"c{n}", 0, kind if n > 2 else 8) for n in range(2, 9)])

    def row(id, value):
        return made.row_v2(dict.fromkeys(range(3, 9)) | {2: value, 6: corrupt if id == 3 else None})

    versions = {
        made.row_key(100, made.number(id)): [
            Version(2, 1, row(id, b"\1")),
            Version(TXN + 1, TXN, row(id, b"\2")),
        ]
        for id in range(6)
    }
    with pytest.raises(CorruptionError, match="cannot decode a version of the row") as found:
        plan_of([table], versions)
    monkeypatch.setattr(NarrowUpdates, "of", lambda *_: None)
    with pytest.raises(CorruptionError) as expected:
        plan_of([table], versions)
    assert str(found.value) == str(expected.value)
