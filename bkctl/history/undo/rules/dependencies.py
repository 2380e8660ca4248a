"""Groups the rows that can be reverted only together, and finds those that cannot be reverted.

Rows form a group if a key or a unique value passes between them, or if a transaction may have
swapped them. A conflict in any row means that the entire group is skipped. A row is also skipped if
it needs a unique value that is in use or a parent row that is gone, or if other rows refer to it.
That can in turn affect further rows, so the checks are repeated until nothing changes.

Only rows that were written in the history are known. That suffices, because any other row already
had its values when the selected transactions ran.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Iterator, Sequence, Set

import msgspec
from msgspec import Struct

from bkctl.history.scratch import Inserter
from bkctl.history.undo.decide import Row, RowDecision, Write
from bkctl.history.undo.rules.constraints import HAS_CHILDREN, PARENT_GONE, Role, Token
from bkctl.tidb.rewrite.write_rules import UTC

DEPENDENT = "the row can be reverted only together with a row that has a conflict"
VALUE_IN_USE = "a unique value is in use by another row"

_SCHEMA = """
    -- The decisions, in batches. `affected` has those rows that can depend on others.
    CREATE TABLE decided (batch);
    -- `part` numbers the groups. A row has a `blocked` reason if it is left alone entirely.
    CREATE TABLE affected (
        id INTEGER PRIMARY KEY, since, is_obstacle, is_uncertain, part, blocked
    );
    CREATE TABLE grouped (id INTEGER PRIMARY KEY, outcome);
    CREATE INDEX by_part ON affected (part) WHERE part NOT NULL;
    -- Whether a row has a token before the selected writes, after them, now, and as wanted.
    CREATE TABLE tokens (
        role, token, id, before, after, current, wanted, PRIMARY KEY (role, token, id)
    ) WITHOUT ROWID;
    CREATE TABLE losses (
        role, token, ts, id, is_certain, excluded_table, PRIMARY KEY (role, token, ts, id)
    ) WITHOUT ROWID;
    CREATE TABLE ties (token, id, PRIMARY KEY (token, id)) WITHOUT ROWID;
    CREATE INDEX ties_by_row ON ties (id);
    CREATE TABLE replacements (token, id, is_insert);
    CREATE TABLE donors (id INTEGER PRIMARY KEY);
    CREATE VIEW final AS SELECT tokens.*, since, is_uncertain, is_obstacle,
        blocked IS NULL AND since NOT NULL AS is_reverted,
        CASE WHEN blocked IS NULL THEN wanted ELSE current END AS is_held
    FROM tokens LEFT JOIN affected USING (id)
"""
_LOSES, _GAINS = "before > after OR current > wanted", "before < after OR current < wanted"
_TIE_HANDOVERS = f"""
    INSERT OR IGNORE INTO ties SELECT token, id FROM tokens
    WHERE ({_LOSES} OR {_GAINS}) AND (role, token) IN (
        SELECT role, token FROM tokens WHERE role IN ({Role.UNIQUE:d}, {Role.RELATED:d})
        GROUP BY role, token HAVING count(*) > 1 AND max({_LOSES}) AND max({_GAINS})
            AND (max(before > after) AND max(before < after)
                OR max(current > wanted) AND max(current < wanted))
    );
    INSERT OR IGNORE INTO donors SELECT id FROM tokens WHERE current > wanted AND (role, token) IN (
        SELECT role, token FROM tokens
        WHERE role IN ({Role.UNIQUE:d}, {Role.RELATED:d}) AND current < wanted
    )
"""
# A deleted row that passed no value on may have been replaced by a row that was then changed.
_TIE_REPLACEMENTS = """
    INSERT OR IGNORE INTO ties SELECT token, id FROM replacements
    WHERE (is_insert OR id NOT IN (SELECT id FROM ties)) AND token IN (
        SELECT token FROM replacements GROUP BY token
        HAVING max(is_insert) AND max(NOT is_insert AND id NOT IN (SELECT id FROM ties))
    )
"""
# The walk alternates between rows and tokens, so that it visits each of them once.
_FILL_GROUP = """
    WITH RECURSIVE walk (node) AS (
        VALUES (:id)
        UNION SELECT CASE WHEN ties.id = node THEN token ELSE ties.id END
        FROM walk JOIN ties ON ties.id = node OR token = node
    ) UPDATE affected SET part = :id WHERE id IN walk
"""
_NEXT_TIED = """
    SELECT id FROM ties CROSS JOIN affected USING (id) WHERE ties.id > ? AND part IS NULL
    ORDER BY ties.id LIMIT 1
"""
_TAKERS = "SELECT own.id FROM final AS own WHERE own.is_reverted AND own.role = {:d} AND {}"
_CHECKS = {
    # Two rows that had a token at the same time differ in a way that the token does not show.
    VALUE_IN_USE: _TAKERS.format(
        Role.UNIQUE,
        """own.wanted > own.current AND EXISTS (
            SELECT 1 FROM final AS other
            WHERE other.role = own.role AND other.token = own.token AND other.id != own.id
                AND other.is_held AND NOT (own.before AND other.before AND other.since IS own.since)
        )""",
    ),
    # The parent is the first row that lost the value since the child was changed.
    PARENT_GONE: _TAKERS.format(
        Role.CHILD,
        f"""own.wanted > own.current AND (
            SELECT NOT EXISTS (
                SELECT 1 FROM final AS parent WHERE parent.role = losses.role
                    AND parent.token = losses.token AND parent.id = losses.id AND parent.is_held
                    AND (is_certain OR parent.is_reverted AND NOT parent.is_obstacle)
            ) FROM losses
            WHERE losses.role = {Role.PARENT:d} AND losses.token = own.token AND ts >= own.since
            ORDER BY ts LIMIT 1
        )""",
    ),
    HAS_CHILDREN: _TAKERS.format(
        Role.PARENT,
        f"""own.current AND (own.is_uncertain OR NOT own.wanted) AND EXISTS (
            SELECT 1 FROM final AS child WHERE child.role = {Role.CHILD:d}
                AND child.token = own.token AND child.current AND child.is_held
        )""",
    ),
}
_SPREAD = """
    UPDATE affected SET blocked = CASE WHEN is_obstacle THEN '' ELSE ? END
    WHERE blocked IS NULL AND part IN (
        SELECT part FROM affected WHERE part NOT NULL
        GROUP BY part HAVING count(*) > 1 AND max(is_obstacle OR blocked NOT NULL)
            AND max(is_obstacle != 2)
    )
"""
# A parent is reverted in one transaction with its children, though not all of these need be.
_CHANGED_REFERENCES = f"""
    FROM final WHERE role IN ({Role.PARENT:d}, {Role.CHILD:d}) AND is_reverted
        AND (current != wanted OR is_uncertain)
"""
_TIE_FAMILIES = f"""
    INSERT OR IGNORE INTO ties SELECT token, id {_CHANGED_REFERENCES} AND token IN (
        SELECT token {_CHANGED_REFERENCES} GROUP BY token HAVING min(role) != max(role)
    )
"""
_RESULTS = """
    SELECT id, part, blocked, id IN donors FROM affected
    WHERE id BETWEEN ? AND ? AND (part NOT NULL OR blocked NOT NULL OR id IN donors)
"""
_GROUPED = """
    SELECT outcome, part, blocked, id IN donors FROM affected INDEXED BY by_part
    CROSS JOIN grouped USING (id) WHERE part NOT NULL ORDER BY part, id
"""
_EXCLUDED_CASCADES = f"""
    SELECT DISTINCT excluded_table FROM losses AS own
    WHERE role = {Role.CHILD:d} AND EXISTS (
        SELECT 1 FROM losses WHERE role = {Role.PARENT:d} AND token = own.token AND ts = own.ts
    )
"""


class DecidedRow(Struct, frozen=True, gc=False, array_like=True):
    """A row to revert, with the decision made for it before dependencies on other rows apply.

    If it has `columns`, its rows are narrow ones of these columns, and it depends on no other row.
    """

    table: str
    before: Row | None
    after: Row | None
    current: Row | None
    decision: RowDecision
    is_overwritten: bool = False
    time_zone: str = UTC
    assumptions: Sequence[str] = ()
    columns: Sequence[int] = ()

    @property
    def states(self) -> tuple[Row | None, ...]:
        """The row before the writes to revert, after them, now, and after the undo."""
        return self.before, self.after, self.current, self.decision.wanted


class CandidateRow(Struct, frozen=True, gc=False):
    """A row to revert. `since` is the commit time of its first write to revert.

    `is_exchanged` means that a transaction may have swapped the row with another row.
    """

    id: int
    since: int
    outcome: DecidedRow
    is_exchanged: bool


def sole_reversal(
    table: str, before: Row | None, after: Row | None, columns: Sequence[int] = ()
) -> DecidedRow:
    """Return the decision for a row whose only write is to be reverted: it becomes `before`."""
    return DecidedRow(table, before, after, after, RowDecision(before), columns=columns)


class _Other(Struct, frozen=True, gc=False):
    """A stored decision that is no `sole_reversal`."""

    outcome: DecidedRow


class DependencyResult(Struct, frozen=True, gc=False):
    """The decision for a row, after its dependencies on other rows have been resolved.

    - `group`: the same number for rows that depend on each other, or 0.
    - `blocked`: why the row is skipped ("" if for its own conflict), or None if it is not skipped.
    - `is_donor`: whether another row takes a unique value that this row gives up.
    """

    outcome: DecidedRow
    group: int = 0
    blocked: str | None = None
    is_donor: bool = False


class Dependencies:
    """Finds the rows that depend on each other through unique indexes and foreign keys.

    The caller assigns each row an `id`, and passes its constrained values as tokens.
    """

    def __init__(self, database: sqlite3.Connection) -> None:
        self._database = database
        database.executescript(_SCHEMA)
        self._affected = Inserter(database, "affected (id, since, is_obstacle, is_uncertain)")
        self._tokens, self._losses, self._replacements = (
            Inserter(database, name) for name in ("tokens", "losses", "replacements")
        )

    def add_outcomes(self, rows: Sequence[CandidateRow], *, have_tokens: bool) -> None:
        """Add rows and their decisions, in the order of their IDs.

        `have_tokens` is False if no row of their table has a token.
        """
        batch: list[tuple[object, ...]] = []
        for row in rows:
            outcome = row.outcome
            sole = outcome.table, outcome.before, outcome.after, outcome.columns
            is_sole = outcome == sole_reversal(*sole)
            batch.append((row.id, sole if is_sole else _Other(outcome)))
            if have_tokens or row.is_exchanged:
                decision = outcome.decision
                # A row that another client has reverted stops only those that are not reverted yet.
                obstacle = 2 if decision.is_settled else int(bool(decision.reason))
                obstacle *= not outcome.is_overwritten
                is_uncertain = decision.is_uncertain and decision.wanted != outcome.current
                self._affected.add((row.id, row.since, obstacle, int(is_uncertain)))
        if batch:
            self._database.execute("INSERT INTO decided VALUES (?)", (_ENCODER.encode(batch),))

    def outcomes(self) -> Iterator[list[tuple[int, DecidedRow]]]:
        """Yield the IDs and decisions of the rows that were added so far, in batches."""
        for (stored,) in self._database.execute("SELECT batch FROM decided"):
            yield [
                (id, sole_reversal(*each) if isinstance(each, tuple) else each.outcome)
                for id, each in _BATCH.decode(stored)
            ]

    def add_tokens(self, id: int, states: Sequence[Set[Token]]) -> None:
        """Record a row's unique values and foreign key values in each of four `states`.

        The states are: before the writes to revert, after them, now, and after the undo.
        """
        before, after, current, wanted = states
        for token in {*before, *after, *current, *wanted}:
            held = +(token in before), +(token in after), +(token in current), +(token in wanted)
            self._tokens.add((int(token[0]), token[1], id, *held))

    def add_losses(
        self, id: int, write: Write, tokens: Iterable[Token], excluded_table: str
    ) -> None:
        """Record that a write has, or may have, removed the foreign key values `tokens` from a row.

        `excluded_table` is the row's table if `write` belongs to a transaction to revert, but the
        table is excluded from the undo. Otherwise it is "".
        """
        for role, token in tokens:
            if role is Role.PARENT or excluded_table:
                is_certain = int(not write.is_uncertain)
                self._losses.add((int(role), token, write.ts, id, is_certain, excluded_table))

    def make_loss_final(self, id: int, ts: int, tokens: Iterable[Token]) -> None:
        """Record that the foreign key values removed at `ts` belong to a row that no longer exists.

        Call this when a new row reuses the key of the row `id`.
        """
        self._losses.flush()
        query = "UPDATE losses SET id = -id WHERE role = ? AND token = ? AND ts = ? AND id = ?"
        self._database.executemany(query, [(int(role), token, ts, id) for role, token in tokens])

    def add_ties(self, id: int, tokens: Iterable[bytes]) -> None:
        """Make the row `id` revert only together with all rows that share one of `tokens`."""
        for token in tokens:
            self._database.execute("INSERT OR IGNORE INTO ties VALUES (?, ?)", (token, id))

    def add_replacement(self, id: int, table: str, write: Write) -> None:
        """Record an insert or delete to revert that may be one half of a REPLACE statement."""
        self._replacements.add((f"{table} {write.ts}".encode(), id, int(write.before is None)))

    def excluded_cascades(self) -> list[str]:
        """Return the excluded tables that a reverted write changed by a foreign key cascade."""
        self._losses.flush()
        return [name for (name,) in self._database.execute(_EXCLUDED_CASCADES)]

    def resolve(self) -> Iterator[DependencyResult]:
        """Resolve the dependencies, and yield each row's result, with dependent rows adjacent."""
        run = self._database.execute
        for each in self._affected, self._tokens, self._losses, self._replacements:
            each.flush()
        self._database.executescript(_TIE_HANDOVERS)
        run(_TIE_REPLACEMENTS)
        self._number_groups()
        while run(_SPREAD, (DEPENDENT,)).rowcount + self._block_violations():
            pass
        if run(_TIE_FAMILIES).rowcount:
            run("DELETE FROM ties WHERE id IN (SELECT id FROM affected WHERE blocked NOT NULL)")
            run("UPDATE affected SET part = NULL")
            self._number_groups()
        grouped = Inserter(self._database, "grouped")
        for batch in self.outcomes():
            results = {id: rest for id, *rest in run(_RESULTS, (batch[0][0], batch[-1][0]))}
            for id, outcome in batch:
                part, blocked, is_donor = results.get(id, (None, None, False))
                if part is None:
                    yield DependencyResult(outcome, 0, blocked, bool(is_donor))
                else:
                    stored = _ENCODER.encode(outcome)
                    grouped.add((id, stored), len(stored))
        grouped.flush()
        run("DELETE FROM decided")
        for outcome, part, blocked, is_donor in run(_GROUPED):
            yield DependencyResult(_OUTCOME.decode(outcome), part, blocked, bool(is_donor))

    def _number_groups(self) -> None:
        run, id = self._database.execute, 0
        while found := run(_NEXT_TIED, (id,)).fetchone():
            (id,) = found
            run(_FILL_GROUP, {"id": id})

    def _block_violations(self) -> int:
        return sum(
            self._database.execute(
                f"UPDATE affected SET blocked = ? WHERE id IN ({query})", (reason,)
            ).rowcount
            for reason, query in _CHECKS.items()
        )


_ENCODER, _OUTCOME = msgspec.msgpack.Encoder(), msgspec.msgpack.Decoder(DecidedRow)
# A row has its ID, and either the arguments of `sole_reversal`, which are shorter, or its decision.
_BATCH = msgspec.msgpack.Decoder(
    list[tuple[int, tuple[str, Row | None, Row | None, tuple[int, ...]] | _Other]]
)
