"""Finds the rows that a transaction has moved to another key or partition.

TiKV records a move as a delete and a put. After `SET id = id + 1`, most keys even look updated:

    key   before   after
    1     ann      -
    2     bob      ann      ann has moved from 1 to 2,
    3     -        bob      and bob from 2 to 3

The writes that `evidence` shows to have stayed, or to be unrelated, take no part in what follows.

A row's content is its values without the key and the ON UPDATE columns. Two writes are linked if
one loses a content that the other gains, and no third write of the transaction has it. A chain of
links from a delete to an insert consists of moves. The remaining writes are uncertain, and are
reverted only together and only if nobody has written them since, in these cases:

- They include deletes and inserts, and do not all keep their contents. A statement may have changed
  keys and other columns at once, so the entire transaction is uncertain, including the chains
  that `evidence` does not confirm. Its pairs depend on each other, and so do all other writes.
  In a later transaction, an update is assumed to keep its row unless its values show otherwise.
- They are linked without forming such a chain, as when two rows swap their keys. A change of one
  number in each row, as by `SET n = n + 1`, is taken for an update unless the links form a cycle.
- They pass a content or a single value from row to row, in a transaction that also frees a key,
  takes a new one, or locks an unused one.
- Two of them swap a value, and one changes further columns.
"""

from __future__ import annotations

from bkctl.history.scratch import Inserter, run_script
from bkctl.history.undo.analysis import evidence, lookalikes
from bkctl.history.undo.analysis.evidence import MANY, digest
from bkctl.history.undo.analysis.table_writes import TableWrites
from bkctl.history.undo.decide import Author, differing, picker

SCHEMA = """
    -- The transactions that can have moved rows. Of a plain one, only the lookalikes can have.
    CREATE TABLE candidates (txn INTEGER PRIMARY KEY, is_plain);
    -- Digests of the contents that a write loses and gains; they include the transaction's ID.
    CREATE TABLE contents (id INTEGER PRIMARY KEY, txn, old, new, is_arithmetic);
    CREATE TABLE digests (digest PRIMARY KEY, lost, gained, source, target) WITHOUT ROWID;
    CREATE TABLE links (source INTEGER PRIMARY KEY, target UNIQUE, digest);
    CREATE TABLE paths (source INTEGER PRIMARY KEY, target UNIQUE, head);
    CREATE TABLE remainders (txn INTEGER PRIMARY KEY, changes_keys, has_updates, is_uncertain);
    -- Single values that a write loses or gains, and pairs of values that it may swap.
    CREATE TABLE cells (digest, id, is_gained, is_only_change)
"""
_TABLES = ("candidates", "contents", "digests", "links", "paths", "remainders", "cells")
_WRITES = "SELECT key, before, key, after, id, txn FROM writes WHERE {}"
# The LIMIT keeps the values out of the sort.
_FIND_CANDIDATES = """
    INSERT INTO candidates SELECT txn,
        count(*) = total(old AND new) AND txn NOT IN (SELECT txn FROM writes WHERE is_vacant)
    FROM (SELECT txn, length(before) AS old, length(after) AS new FROM writes WHERE {} LIMIT -1)
    GROUP BY txn HAVING count(*) > 1 AND count(old) AND count(new)
"""
_LOOKALIKES = "id IN lookalikes AND txn IN (SELECT txn FROM candidates)"
_OTHERS = "{} AND txn IN (SELECT txn FROM candidates WHERE NOT is_plain) AND id NOT IN lookalikes"
_PASSED_CELLS = """
    SELECT digest FROM cells GROUP BY digest
    HAVING count(*) = 2 AND sum(is_gained) = 1 AND NOT min(is_only_change)
"""
_FIND_SWAPS = f"""
    UPDATE candidates SET is_plain = 0 WHERE txn IN (
        SELECT txn FROM cells CROSS JOIN contents USING (id) WHERE digest IN ({_PASSED_CELLS})
    )
"""
# A transaction that only inserts, only deletes or plainly updates rows needs no evidence.
_EXAMINE = f"""
    INSERT INTO examined SELECT txn, count(*), min(count(old), count(new)) FROM contents
    GROUP BY txn HAVING count(old) AND count(new) AND (
        max(old IS NULL OR new IS NULL) OR txn IN (SELECT txn FROM writes WHERE is_vacant)
        OR count(*) >= {MANY}
            AND max(id IN (SELECT id FROM cells WHERE digest IN ({_PASSED_CELLS})))
    )
"""
_LINK = """
    DELETE FROM contents WHERE id IN (SELECT id FROM stayed) OR id IN unrelated;

    INSERT INTO digests SELECT digest, count(source), count(target), max(source), max(target) FROM (
        SELECT old AS digest, id AS source, NULL AS target FROM contents WHERE old NOT NULL
        UNION ALL SELECT new, NULL, id FROM contents WHERE new NOT NULL
    ) GROUP BY digest HAVING count(source) AND count(target);

    INSERT INTO links SELECT source, target, digest FROM digests
    WHERE lost = 1 AND gained = 1 AND source != target;

    WITH RECURSIVE walk (source, target, head) AS (
        SELECT source, target, source FROM links WHERE source NOT IN (SELECT target FROM links)
        UNION ALL SELECT links.source, links.target, head
        FROM walk JOIN links ON links.source = walk.target
    ) INSERT INTO paths SELECT * FROM walk;

    INSERT INTO moves SELECT target, source FROM paths WHERE head IN (
        SELECT head FROM paths
        JOIN writes AS first ON first.id = head JOIN writes AS last ON last.id = target
        WHERE first.after IS NULL AND last.before IS NULL AND {is_possible}
    );

    INSERT INTO remainders
    SELECT txn,
        max(old IS NULL OR new IS NULL) OR txn IN (SELECT txn FROM writes WHERE is_vacant),
        max(old NOT NULL AND new NOT NULL),
        max(old IS NULL) AND max(new IS NULL) AND max(
            old NOT NULL AND old NOT IN (SELECT digest FROM digests WHERE lost = gained)
            OR new NOT NULL AND new NOT IN (SELECT digest FROM digests WHERE lost = gained)
        )
    FROM contents
    WHERE id NOT IN (SELECT source FROM moves) AND id NOT IN (SELECT target FROM moves)
    GROUP BY txn;

    DELETE FROM moves WHERE source IN (SELECT source FROM paths WHERE head IN (
        SELECT head FROM paths CROSS JOIN contents ON id = paths.source
        CROSS JOIN remainders USING (txn)
        LEFT JOIN pairs USING (source, target) WHERE is_uncertain AND identifies IS NOT 1
    ));

    DELETE FROM contents
    WHERE id IN (SELECT source FROM moves) OR id IN (SELECT target FROM moves);

    INSERT INTO assumed SELECT id FROM contents JOIN remainders USING (txn) JOIN writes USING (id)
    WHERE is_uncertain AND author = {other} AND old NOT NULL AND new NOT NULL
        AND old NOT IN (SELECT digest FROM digests) AND new NOT IN (SELECT digest FROM digests)
    EXCEPT SELECT id FROM (
        SELECT source AS id, source = target AS is_kept FROM distinctive
        UNION ALL SELECT target, 0 FROM distinctive WHERE source != target
    ) GROUP BY id HAVING 2 * sum(is_kept) < count(is_kept);

    DELETE FROM contents WHERE id IN assumed;

    INSERT INTO uncertain SELECT id, CAST({scope} AS BLOB) FROM contents JOIN remainders USING (txn)
    WHERE is_uncertain AND (
        old NOT NULL AND id NOT IN (SELECT source FROM pairs WHERE identifies)
        OR new NOT NULL AND id NOT IN (SELECT target FROM pairs WHERE identifies)
    );

    INSERT INTO uncertain SELECT id, CAST(source || ' to ' || target AS BLOB)
    FROM pairs CROSS JOIN contents ON id IN (source, target) CROSS JOIN remainders USING (txn)
    WHERE is_uncertain;

    INSERT OR IGNORE INTO uncertain SELECT id, digest
    FROM contents JOIN remainders USING (txn) CROSS JOIN digests ON digest IN (old, new)
    WHERE changes_keys AND (lost + gained > 2 OR source != target);

    INSERT OR IGNORE INTO uncertain SELECT own.id, digest
    FROM links JOIN contents AS one ON one.id = source JOIN contents AS other ON other.id = target
    CROSS JOIN contents AS own ON own.id IN (source, target)
    WHERE NOT (one.is_arithmetic AND other.is_arithmetic AND source IN (SELECT source FROM paths))
"""
_MIXED = """
    SELECT key, before, key, after, id, remainders.txn
    FROM remainders JOIN contents USING (txn) JOIN writes USING (id)
    WHERE changes_keys AND has_updates AND NOT is_uncertain
"""
_TIE_CELLS = f"""
    INSERT OR IGNORE INTO uncertain SELECT id, digest FROM cells
    WHERE id IN (SELECT id FROM contents) AND digest IN ({_PASSED_CELLS})
"""
_REPLACED = "NOT is_lock AND (before IS NULL) != (after IS NULL)"
_MATCH_KEYS = """
    INSERT INTO moves SELECT max(id * is_gained), max(id * (NOT is_gained)) FROM cells
    GROUP BY digest HAVING count(*) = 2 AND sum(is_gained) = 1
"""


def match_primary_keys(writes: TableWrites) -> None:
    """Record the rows that moved to a new row ID, assuming that no primary key was changed."""
    database, sql = writes.database, writes.sql
    database.execute(f"INSERT INTO unrelated SELECT id FROM writes WHERE {_REPLACED}")
    if sql.is_clustered:
        return
    database.execute("DELETE FROM cells")
    database.execute("DELETE FROM candidates")
    database.execute(_FIND_CANDIDATES.format(_REPLACED))
    query = _WRITES.format(f"{_REPLACED} AND txn IN (SELECT txn FROM candidates)")
    keys = (
        (digest(txn, [row[n] for n in sql.primary]), id, before is None)
        for before, after, (id, txn) in writes.decoded(query)
        if (row := before or after)
    )
    database.executemany("INSERT INTO cells VALUES (?, ?, ?, 0)", keys)
    database.execute(_MATCH_KEYS)


def find_moves(writes: TableWrites, *, is_net: bool, has_opaque_index: bool) -> None:
    """Find the rows that moved to another key, and record them in the scratch database.

    Also record the writes that may be moves, and the writes that are known not to be.

    `is_net` means that the writes are the difference between two backups. Transactions are then
    unknown, so possible moves do not depend on each other. `has_opaque_index` means that a unique
    index has values that bkctl cannot compute, so any insert may have replaced a deleted row.
    """
    database, sql = writes.database, writes.sql
    can_move = sql.is_clustered or sql.is_partitioned or has_opaque_index
    if not can_move and not sql.unique_indexes():
        return
    for name in (*_TABLES, *evidence.TABLES, *lookalikes.TABLES):
        database.execute(f"DELETE FROM {name}")
    condition = "NOT is_lock AND NOT is_vacant"
    if not sql.is_clustered:
        condition += " AND (before IS NULL OR after IS NULL)"
    if not database.execute(_FIND_CANDIDATES.format(condition)).rowcount:
        return
    if database.execute("SELECT 1 FROM candidates WHERE is_plain").fetchone():
        lookalikes.find_lookalikes(writes)
        _add_contents(writes, _LOOKALIKES)
        database.execute(_FIND_SWAPS)
    _add_contents(writes, _OTHERS.format(condition))
    database.execute(_EXAMINE)
    evidence.weigh_evidence(writes, is_net=is_net)
    if not can_move:
        return
    # A row with a row ID gets a new one only in another partition.
    is_possible = "1" if sql.is_clustered else "substr(first.key, 1, 9) != substr(last.key, 1, 9)"
    scope = "'row ' || id" if is_net else "txn"
    run_script(
        database, _LINK.format(is_possible=is_possible, scope=scope, other=int(Author.OTHER))
    )
    _add_cells(writes)
    database.execute(_TIE_CELLS)


def _add_contents(writes: TableWrites, condition: str) -> None:
    """Record the contents of the writes that meet `condition`, and the values they may swap."""
    content, numeric = writes.sql.content, writes.sql.numeric
    content_of = picker(content)
    contents, cells = (Inserter(writes.database, name) for name in ("contents", "cells"))
    for before, after, (id, txn) in writes.decoded(_WRITES.format(condition)):
        old, new = content_of(before) if before else (), content_of(after) if after else ()
        changed = differing(old, new)
        for n in changed:
            swap = digest(txn, n, sorted((old[n], new[n])))
            cells.add((swap, id, int(old[n] < new[n]), int(len(changed) == 1)))
        is_arithmetic = len(changed) == 1 and content[changed[0]] in numeric
        lost, gained = before and digest(txn, old), after and digest(txn, new)
        contents.add((id, txn, lost, gained, int(is_arithmetic)))
    contents.flush()
    cells.flush()


def _add_cells(writes: TableWrites) -> None:
    cells = Inserter(writes.database, "cells")
    for before, after, (id, txn) in writes.decoded(_MIXED):
        for n in writes.sql.content:
            if before is None or after is None or before[n] != after[n]:
                for row, is_gained in ((before, 0), (after, 1)):
                    if row is not None:
                        cells.add((digest(txn, n, row[n]), id, is_gained, 0))
    cells.flush()
