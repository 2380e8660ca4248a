"""ID counters and sequences continue where the source cluster's stopped."""

from __future__ import annotations

from typing import Any

import pytest

from bkctl.tidb.schema.counters import MAX_SIGNED, MAX_UNSIGNED, for_br_restore, with_counters
from bkctl.tidb.schema.meta_reader import Document
from bkctl.tidb.schema.sequences import is_unused_copy, restart_statements
from bkctl.tidb.schema.table_info import Table, read_model
from tests.tidb.made import column, sequence_info, table_info
from tests.tidb.stored_schemas import StoredSchemas

SIGNED, UNSIGNED = [column(1, "id", 515, 8)], [column(1, "id", 515 | 32, 8)]
HIGH = 10**19


def archived(counters: dict[str, int], **more: Any) -> Document:
    """Return a TableInfo as an archive has it, given the counters as TiDB stores them."""
    stored = {kind.encode(): [value] for kind, value in counters.items()}
    return with_counters(table_info(7, "t", **more), stored)


@pytest.mark.parametrize(("old", "new"), [(30_000, 130_000), (130_000, 30_000)])
@pytest.mark.parametrize(
    ("kind", "more", "field"),
    [
        ("TID", {"cols": SIGNED}, "auto_inc_id"),
        ("IID", {"cols": SIGNED, "auto_id_cache": 1}, "auto_inc_id"),
        ("TID", {"cols": SIGNED, "auto_id_cache": 1, "pk_is_handle": False}, "auto_inc_id_extra"),
        ("TARID", {"auto_random_bits": 5}, "auto_rand_id"),
    ],
)
def test_a_renamed_table_continues_from_the_higher_counter(
    old: int, new: int, kind: str, more: dict[str, Any], field: str
) -> None:
    stored = StoredSchemas({2: "old", 3: "new"})
    stored.put_table(3, table_info(7, "t", old_schema_id=2, **more))
    stored.put_counter(2, kind, 7, old)
    stored.put_counter(3, kind, 7, new)
    assert stored.archived("t")[field] == 130_001


@pytest.mark.parametrize(("database", "first"), [(4, 2), (4, 0), (9, 9)])
def test_a_counter_is_found_in_an_intermediate_or_dropped_database(
    database: int, first: int
) -> None:
    stored = StoredSchemas({2: "first", 3: "last", 4: "between"})
    stored.put_table(3, table_info(7, "t", cols=SIGNED, old_schema_id=first))
    stored.put_counter(3, "TID", 7, 5)
    stored.put_counter(database, "TID", 7, 900)
    assert stored.archived("t")["auto_inc_id"] == 901


def test_counter_copies_are_compared_by_signedness_and_direction() -> None:
    unsigned = with_counters(table_info(7, "t", cols=UNSIGNED), {b"TID": [5, HIGH - (1 << 64)]})
    assert read_model(unsigned, "t").auto_inc_id == HIGH + 1
    descending = table_info(7, "s", sequence=sequence_info(increment=-1))
    assert with_counters(descending, {b"SID": [90, 40]})["auto_inc_id"] == 41


@pytest.mark.parametrize(
    ("cols", "stored", "next_id"),
    [
        (SIGNED, MAX_SIGNED, MAX_SIGNED),
        (UNSIGNED, MAX_SIGNED, MAX_SIGNED + 1),
        (UNSIGNED, HIGH - (1 << 64), HIGH + 1),
        (UNSIGNED, -1, MAX_UNSIGNED),
    ],
)
def test_high_counters_fit_in_backupmeta_and_do_not_restart(
    cols: list[Any], stored: int, next_id: int
) -> None:
    document = archived({"TID": stored}, cols=cols)
    assert isinstance(document["auto_inc_id"], int)
    assert -MAX_SIGNED - 1 <= document["auto_inc_id"] <= MAX_SIGNED
    assert read_model(document, "t").auto_inc_id == next_id


def test_a_signed_counter_that_br_let_overflow_stays_exhausted() -> None:
    document = table_info(7, "t", cols=SIGNED, auto_inc_id=-MAX_SIGNED - 1)
    assert read_model(document, "t").auto_inc_id == MAX_SIGNED


def test_br_is_given_a_high_counter_in_the_field_that_tidb_applies() -> None:
    stored = HIGH - (1 << 64)
    document, option = for_br_restore(archived({"TID": stored}, cols=UNSIGNED))
    assert (document["auto_inc_id_extra"], option) == (stored + 1, "")
    document, option = for_br_restore(archived({"IID": stored}, cols=UNSIGNED, auto_id_cache=1))
    assert (document["auto_inc_id_extra"], option) == (1, f"AUTO_INCREMENT={HIGH + 1}")
    ordinary = archived({"TID": 5}, cols=UNSIGNED)
    assert for_br_restore(ordinary) == (ordinary, "")


def sequence(last: int, rounds: int = 0, **more: Any) -> Table:
    counters = {"SID": last, "SequenceCycle": rounds}
    return read_model(archived(counters, sequence=sequence_info(**more)), "s")


@pytest.mark.parametrize(
    ("table", "restarts"),
    [
        (sequence(0), []),
        (sequence(101, start=100, increment=-1), []),
        (sequence(60, start=100, increment=-1), [59]),
        (sequence(0, start=100, increment=-1, min_value=-5), [-1]),
        (sequence(-40, start=-50, min_value=-50), [-39]),
        (sequence(MAX_SIGNED), [101]),
        (sequence(8, start=5, increment=3, cycle=True), [9]),
    ],
)
def test_a_sequence_is_restarted_after_its_last_value(table: Table, restarts: list[int]) -> None:
    wanted = [f"ALTER SEQUENCE s RESTART WITH {each}" for each in restarts]
    assert restart_statements(table, "s") == wanted


def test_a_sequence_that_has_cycled_is_made_to_cycle_again() -> None:
    """It then counts 1, 4, 7, 10 and no longer 5, 8, 11."""
    wanted = [
        "ALTER SEQUENCE s RESTART WITH 101",
        "DO NEXTVAL(s)",
        "ALTER SEQUENCE s RESTART WITH 8",
    ]
    assert restart_statements(sequence(7, 1, start=5, increment=3, cycle=True), "s") == wanted
    of_br = table_info(7, "s", auto_inc_id=8)
    of_br["sequence"] = sequence_info(start=5, increment=3, cycle=True)
    assert restart_statements(read_model(of_br, "s"), "s") == wanted


@pytest.mark.parametrize(
    ("wanted", "more", "unused", "used"),
    [
        ((40, 0), {}, [(0, 0), (40, 0)], [(1, 0), (39, 0), (41, 0)]),
        ((60, 0), {"start": 100, "increment": -1}, [(101, 0), (60, 0)], [(100, 0), (59, 0)]),
        (
            (70, 1),
            {"start": 5, "increment": 3, "cycle": True, "cache": False},
            [(4, 0), (100, 0), (1, 1), (70, 1)],
            [(5, 0), (70, 0), (4, 1), (73, 1), (1, 2)],
        ),
    ],
)
def test_only_the_states_of_a_restart_count_as_unused(wanted, more, unused, used) -> None:
    table = sequence(*wanted, **more)
    assert [e for e in unused + used if is_unused_copy(table, sequence(*e, **more))] == unused
