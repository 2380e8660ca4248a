"""Tests that planning in batches gives the results of the rules for single rows."""

from __future__ import annotations

import contextlib
from itertools import product
from random import Random

import numpy as np
import pytest

from bkctl.codec.strings import ByteStrings
from bkctl.export.formats.value_literals import bytes_literal, literals
from bkctl.history import scratch
from bkctl.history.undo import plan as planning
from bkctl.history.undo.analysis import lookalikes, table_writes
from bkctl.history.undo.decide import Author, RowHistory, Write
from bkctl.history.undo.execution.script import script
from bkctl.history.undo.rules.constraints import HAS_CHILDREN
from bkctl.history.undo.rules.dependencies import sole_reversal
from bkctl.history.undo.statements import TableStatements
from bkctl.tidb.schema.table_info import PUBLIC, Column, FieldType, Name
from bkctl.tidb.values.table_decoder import ColumnCells
from tests.history.undo.world import World

ROWS = 150
CHANGES = (
    "UPDATE p SET a = a + 1",
    "UPDATE p SET a = b, b = a WHERE id % 3",
    "UPDATE p SET a = 5 - a, b = 5 - b WHERE id < 30",
    "UPDATE p SET a = 1000 + id % 2, b = id WHERE id < 3",
    "UPDATE p SET id = id + 500 WHERE id % 7 = 0 AND id < 500",
    "UPDATE c SET u = u + 1000 WHERE id % 2",
    "UPDATE c SET v = v + 1",
    "DELETE FROM p WHERE id % 11 = 0",
    "DELETE FROM c WHERE id % 5 = 0",
)


@pytest.fixture
def world():
    with contextlib.closing(World(p="id a b", c="id u! parent>p v")) as made:
        rng, ids = Random(1), range(1, ROWS + 1)
        parents = (f"({id}, {rng.randrange(6)}, {rng.randrange(6)})" for id in ids)
        children = (f"({id}, {id}, {rng.choice(ids)}, 0)" for id in ids)
        made.commit(
            f"INSERT INTO p VALUES {', '.join(parents)}",
            f"INSERT INTO c VALUES {', '.join(children)}",
        )
        yield made


def result(world, *txns):
    plan = world.plan(*txns)
    remarks = [*plan.conflicts(), *plan.later_writes(), *plan.assumptions()]
    return [*script(plan, is_atomic=False)], remarks, plan.counts


def without_shortcuts(monkeypatch):
    def all_updates(writes):
        writes.database.execute(
            "INSERT INTO lookalikes SELECT id FROM writes WHERE before NOT NULL AND after NOT NULL"
        )

    monkeypatch.setattr(lookalikes, "find_lookalikes", all_updates)
    monkeypatch.setattr(planning, "_is_plain", lambda *_: False)
    monkeypatch.setattr(planning.Constraints, "may_change", lambda *_: True)


def with_small_batches(monkeypatch):
    monkeypatch.setattr(planning, "_BATCH_ROWS", 3)
    monkeypatch.setattr(table_writes, "BATCH_ROWS", 64)
    monkeypatch.setattr(scratch, "_BUFFERED_ROWS", 2)
    monkeypatch.setattr(lookalikes, "_MOST_FILTER_BYTES", 64)


@pytest.mark.thorough
@pytest.mark.parametrize("seed", range(len(CHANGES)))
def test_plan_depends_neither_on_shortcuts_nor_on_batch_sizes(world, seed):
    rng = Random(seed)
    accident = world.commit(CHANGES[seed], *rng.sample(CHANGES, seed % 2))
    world.commit(f"UPDATE p SET b = 77 WHERE id % 9 = {seed}", "UPDATE c SET v = 9 WHERE id < 9")
    expected = result(world, accident)
    assert expected[0]
    for change in without_shortcuts, with_small_batches:
        with pytest.MonkeyPatch.context() as monkeypatch:
            change(monkeypatch)
            assert result(world, accident) == expected


def test_sole_write_is_reverted_as_its_history_would_decide():
    rows = None, ("1", "2", "here"), ("1", "3", "here"), ("4", "3", "there")
    for before, after in product(rows, repeat=2):
        row = RowHistory({1})
        row.add(Write(5, Author.SELECTED, before, after))
        decision = row.decide(overwrites=False)
        assert decision.wanted == sole_reversal("t", before, after).decision.wanted
        assert not any((decision.reason, decision.conflicting, decision.kept))


@pytest.mark.parametrize(
    ("statement", "images"),
    [
        ("UPDATE c SET v = id", 2),
        ("DELETE FROM c", 1),
        ("INSERT INTO p SELECT -id, 0, 0 FROM p", 1),
    ],
)
def test_rows_become_literals_once(world, monkeypatch, statement, images):
    accident, decoded, decode = world.commit(statement), [], TableStatements.decode
    monkeypatch.setattr(
        TableStatements, "decode", lambda sql, rows: decoded.extend(rows) or decode(sql, rows)
    )
    # A false positive of the filter, which depends on the process's hash seed, is decoded again.
    assert world.plan(accident).size == ROWS
    assert images * ROWS <= len(decoded) < 1.5 * images * ROWS


def test_row_with_unchanged_references_protects_a_parent_that_is_read_later():
    with contextlib.closing(World(a="id parent>z v", z="id v")) as world:
        world.commit("INSERT INTO z VALUES (1, 0)")
        first = world.commit("INSERT INTO z VALUES (2, 0)")
        world.commit("INSERT INTO a VALUES (1, 2, 0)")
        second = world.commit("UPDATE a SET v = 1")
        assert [each.reason for each in world.plan(first, second).conflicts()] == [HAS_CHILDREN]


@pytest.mark.parametrize("charset", ["utf8mb4", "ascii"])
def test_text_column_has_the_literals_of_its_single_values(charset):
    pieces = b"", b"a", b"'", b"\\", b"\0", b"\1", b"\n", b"\xff", b"\xe8\xae", b"\xa2", b"\xc2\x85"
    values = [one + other for one, other in product(pieces, repeat=2)]
    column = Column(1, Name("v"), FieldType(15, 0, 64, 0, charset), PUBLIC)

    def convert(some):
        stored = ByteStrings.of([*some, bytes(64)]).slice(0, len(some))
        return literals(column, ColumnCells(stored, np.zeros(len(some), np.bool_)))

    assert convert(values) == [bytes_literal(e, is_ascii_only=charset == "ascii") for e in values]
    assert convert([]) == []
