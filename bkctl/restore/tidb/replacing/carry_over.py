"""Gives the tables and sequences of `restore --replace` what they need from those they replace."""

from __future__ import annotations

from collections.abc import Iterator

from msgspec.structs import replace

from bkctl.clients.sql import SqlClient, StatementRejectedError
from bkctl.restore.tidb.objects.next_ids import find_low_counters, raise_counters, with_ids_in_use
from bkctl.tidb.rewrite.write_rules import describe_full_counter
from bkctl.tidb.schema.allocators import auto_random_mask
from bkctl.tidb.schema.ddl import create_statement, quoted
from bkctl.tidb.schema.sequences import restart_statements
from bkctl.tidb.schema.table_info import Table
from bkctl.user_data import private


def continue_ids(sql: SqlClient, old_name: str, old: Table, name: str, new: Table) -> None:
    """Raise the ID counters of the `new` table to those of the `old` one. Both names are quoted."""
    wanted = new
    if old.auto_increment_column is not None and new.auto_increment_column is not None:
        next_id = old.auto_inc_id
        if describe_full_counter(replace(new, auto_inc_id=next_id), name):
            # TiDB has reserved a block of IDs that ends beyond the column's limit.
            unknown = replace(old, auto_inc_id=1)
            next_id = with_ids_in_use(sql, old_name, unknown, is_doubted=True).auto_inc_id
        wanted = replace(new, auto_inc_id=max(new.auto_inc_id, next_id))
        wanted = new if describe_full_counter(wanted, name) else wanted
    if old.auto_random_bits and new.auto_random_bits and old.auto_rand_id < auto_random_mask(new):
        wanted = replace(wanted, auto_rand_id=max(new.auto_rand_id, old.auto_rand_id))
    raise_counters(sql, name, wanted, new)


def sequence_options(table: Table) -> str:
    """Return a sequence's options as ALTER SEQUENCE takes them."""
    assert table.sequence is not None
    plain = replace(table, sequence=replace(table.sequence, comment=""))
    return create_statement(plain, "").removeprefix("CREATE SEQUENCE").strip()


def sequence_statements(name: str, live: Table, saved: Table, *, is_kept: bool) -> list[str]:
    """Return the statements that bring the `live` sequence up to the one `saved` in the backup.

    Clients may hold any value that it has given out, so it goes back only with other options. If it
    `is_kept`, its options stay.
    """
    assert live.sequence is not None
    assert saved.sequence is not None
    if not is_kept and (options := sequence_options(saved)) != sequence_options(live):
        restart = f"ALTER SEQUENCE {name} {options} RESTART"
        return [restart, *restart_statements(saved, name)]
    is_alike = (live.sequence.increment > 0) == (saved.sequence.increment > 0)
    is_behind = is_alike and any(find_low_counters(saved, live))
    is_wanted = is_behind and not (is_kept and live.sequence.is_cycle)
    return restart_statements(saved, name) if is_wanted else []


def add_checks_again(sql: SqlClient, name: str, saved: Table, found: Table) -> Iterator[str]:
    """Add the CHECK constraints under the names that were in use while the table was created.

    `found` is the table with the quoted `name`. Yield a note for each name that is still in use.
    """
    present = {each.name.folded for each in found.constraints}
    for each in saved.constraints if present else ():
        if each.name.folded not in present:
            clause = f"{quoted(each.name.text)} CHECK ({each.expr_string})"
            state = "" if each.enforced else " NOT ENFORCED"
            try:
                sql.rows(f"ALTER TABLE {name} ADD CONSTRAINT {clause}{state}")
            except StatementRejectedError as e:
                yield f"CHECK constraint {private(ascii(each.name.text))} has another name: {e}"


def drop_spare_checks(sql: SqlClient, name: str, saved: Table, found: Table) -> None:
    """Drop the constraints that `add_checks_again` has duplicated."""
    names = {each.name.folded for each in saved.constraints}
    proper = [(e.expr_string, e.enforced) for e in found.constraints if e.name.folded in names]
    for each in found.constraints:
        if each.name.folded not in names and (each.expr_string, each.enforced) in proper:
            sql.rows(f"ALTER TABLE {name} DROP CHECK {quoted(each.name.text)}")


def describe_lost_settings(old: Table, original: Table, *, loses_cache: bool) -> Iterator[str]:
    """Yield a note for each setting of a replaced table that the backup's table never had."""
    for what, is_lost in (
        ("TiFlash replicas", old.tiflash_replica and not original.tiflash_replica),
        ("a placement policy", old.policy and not original.policy),
        ("the CACHE option", loses_cache),
    ):
        if is_lost:
            yield f"the table that it replaces has {what}, unlike this one"
