"""Matches the rows before a transaction with the rows after it, by their column values.

A column value links an old row to a new row if, among the rows that the transaction wrote, exactly
one row had it before and exactly one row has it afterwards. A link identifies a row if it comes
from a unique index, or from a column that links many rows, and at least half of them. The results
"paired" and "unrelated" always require many links.

    key   before    after
    1     ann, 10   ann, 0    stayed: it has kept its key and an identifying value
    2     bob, 20   -         paired with 7: it has moved there, or 7 has replaced it
    7     -         bob, 0
    3     cy, 30    -         unrelated: the column that links the most rows links it to none
"""

from __future__ import annotations

from hashlib import blake2b

import msgspec

from bkctl.export.formats.value_literals import NULL
from bkctl.history.scratch import Inserter, run_script
from bkctl.history.undo.analysis.table_writes import TableWrites
from bkctl.history.undo.decide import picker

MANY = 8
"""The number of rows from which equal values are not taken for a coincidence."""

_MOST_UNHASHED = 24

SCHEMA = """
    -- The transactions to examine, with their numbers of writes and of possible links.
    CREATE TABLE examined (txn INTEGER PRIMARY KEY, size, most_links);
    -- `n` is the position of a column, or is negative for a unique index. A short value is its
    -- own digest.
    CREATE TABLE occurrences (txn INTEGER, n INTEGER, digest, source, target, is_update);
    CREATE TABLE distinctive (
        txn INTEGER, n INTEGER, source INTEGER, target INTEGER, from_update, to_update
    );
    CREATE TABLE scores (
        txn INTEGER, n INTEGER, links, is_proven, is_best, PRIMARY KEY (txn, n)
    ) WITHOUT ROWID;
    CREATE TABLE stayed (id INTEGER PRIMARY KEY, txn);
    -- The old row of `source` may be the new one of `target`, and no unpaired one if `identifies`.
    CREATE TABLE pairs (
        source INTEGER, target INTEGER, identifies, PRIMARY KEY (source, target)
    ) WITHOUT ROWID
"""
TABLES = ("examined", "occurrences", "distinctive", "scores", "stayed", "pairs")
_WRITES = """
    SELECT key, before, key, after, id, writes.txn
    FROM contents CROSS JOIN examined USING (txn) CROSS JOIN writes USING (id)
"""
_SCORE = f"""
    INSERT INTO distinctive SELECT txn, n, max(source), max(target),
        max(is_update AND source NOT NULL), max(is_update AND target NOT NULL)
    FROM occurrences GROUP BY txn, n, digest HAVING count(source) < 2 AND count(target) < 2;

    INSERT INTO scores
    SELECT txn, n, count(*), count(*) >= {MANY} AND (n < 0 OR 2 * count(*) >= most_links), NULL
    FROM distinctive JOIN examined USING (txn) WHERE source AND target GROUP BY txn, n;

    UPDATE scores SET is_best = links = (SELECT max(links) FROM scores AS s WHERE txn = scores.txn)
"""
# After `SET id = id + 1, code = code + 1`, a key can have the same code in another row. The other
# values then show a way from a deleted row to an inserted one. Among a few rows, it suffices that
# one value passes between a row that seems to stay and one that does not.
_FIND_STAYED = f"""
    INSERT INTO stayed SELECT target, txn FROM distinctive JOIN scores USING (txn, n)
    WHERE source AND target AND (n < 0 OR is_proven) GROUP BY target
    HAVING max(n < 0 AND source = target) OR 2 * sum(source = target) >= count(*);

    DELETE FROM stayed WHERE txn IN (
        SELECT txn FROM distinctive JOIN examined USING (txn)
        WHERE size < {MANY} AND source != target
            AND (source IN (SELECT id FROM stayed)) != (target IN (SELECT id FROM stayed))
        UNION SELECT txn FROM (
            SELECT txn, n, count(*) AS passed FROM distinctive WHERE source != target
            GROUP BY txn, n HAVING max(to_update > from_update) AND max(from_update > to_update)
        ) JOIN (
            SELECT txn, n, count(*) AS changed FROM occurrences
            WHERE is_update AND target IS NULL GROUP BY txn, n
        ) USING (txn, n) WHERE 2 * passed > changed
    );

    DELETE FROM distinctive
    WHERE source IN (SELECT id FROM stayed) OR target IN (SELECT id FROM stayed)
"""
_FIND_PAIRS = """
    INSERT OR IGNORE INTO pairs SELECT source, target, 1
    FROM distinctive JOIN scores USING (txn, n) WHERE source != target AND is_best AND is_proven;

    INSERT OR IGNORE INTO pairs SELECT source, target, 0 FROM distinctive WHERE source != target
        AND source NOT IN (SELECT source FROM pairs) AND target NOT IN (SELECT target FROM pairs);

    INSERT INTO unrelated SELECT coalesce(source, target) FROM distinctive
    JOIN scores USING (txn, n) WHERE is_best AND is_proven AND NOT from_update AND NOT to_update
    EXCEPT SELECT source FROM pairs EXCEPT SELECT target FROM pairs
"""


def weigh_evidence(writes: TableWrites, *, is_net: bool) -> None:
    """Match old rows with new rows by their values, and store the result in the scratch database.

    The transactions to examine are in the SQLite table `examined`. The results go to `stayed` (rows
    that kept their key), `pairs` (rows that moved or were replaced) and `unrelated` (rows without a
    match). `is_net` means that the writes are the difference between two backups.
    """
    database = writes.database
    if not database.execute("SELECT 1 FROM examined").fetchone():
        return
    _add_occurrences(writes)
    run_script(database, f"{_SCORE}; {_FIND_STAYED}")
    if not is_net:
        run_script(database, _FIND_PAIRS)


def digest(*parts: object) -> bytes:
    """Return a 16-byte hash of `parts`."""
    return blake2b(msgspec.msgpack.encode(parts), digest_size=16).digest()


def _add_occurrences(writes: TableWrites) -> None:
    indexes = writes.sql.unique_indexes()
    parts = [*enumerate(indexes, -len(indexes))]
    parts += ((n, [n]) for n in writes.sql.content if [n] not in indexes)
    pickers = [(n, picker(columns)) for n, columns in parts]
    occurrences = Inserter(writes.database, "occurrences")
    for before, after, (id, txn) in writes.decoded(_WRITES):
        is_update = int(bool(before and after))
        for n, pick in pickers:
            old, new = pick(before) if before else (), pick(after) if after else ()
            sides = [(old, id, id)] if old == new else [(old, id, None), (new, None, id)]
            for values, source, target in sides:
                if values and NULL not in values:
                    is_short = len(values) == 1 and len(values[0]) <= _MOST_UNHASHED
                    value = values[0] if is_short else digest(values)
                    occurrences.add((txn, n, value, source, target, is_update))
    occurrences.flush()
