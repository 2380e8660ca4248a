"""Random histories on a real TiDB: `changes` and `undo` agree with an independent model."""

import contextlib
import json
from collections import Counter
from unittest import mock

import pytest

from bkctl.commands.history.undo import _apply_in_rounds
from bkctl.history.undo.execution.apply import UndoApplier
from tests.history.random import model
from tests.history.random.rounds import Round
from tests.history.random.tables import DATABASE, PAYLOADS, tables
from tests.integration.cluster import Cluster, Settings
from tests.support.console import bkctl
from tests.support.soak import rounds

pytestmark = pytest.mark.cluster

SETTINGS = (
    "SET sql_mode = 'STRICT_ALL_TABLES,NO_AUTO_VALUE_ON_ZERO', tidb_opt_write_row_id = 1, "
    "allow_auto_random_explicit_insert = 1"
)


class RealDatabase:
    """Runs transactions on a cluster, and bkctl in this process."""

    def __init__(self, cluster, stack):
        self._cluster = cluster
        self.sql, *self._idle = (stack.enter_context(cluster.sql()) for _ in range(3))
        self._open = {}
        for session in self._idle:
            session.run(SETTINGS)

    def now(self):
        return self.sql.tso()

    def begin(self):
        session = self._idle.pop()
        session.run("BEGIN PESSIMISTIC")
        id = session.number("SELECT @@tidb_current_ts")
        self._open[id] = session
        return id

    def commit(self, id, parts):
        session = self._open.pop(id)
        for part in parts.values():
            for statement in part.statements:
                session.run(statement)
        session.run("COMMIT")
        self._idle.append(session)

    def rows(self, table):
        return self.sql.run(f"SELECT {table.names} FROM {table.full_name}")

    def changes(self, start_ts, end_ts, txn):
        options = ["--txn", txn] if txn else ["--start-ts", start_ts]
        options += ["--end-ts", end_ts] if end_ts else []
        done = self._bkctl("changes", *options, "--format", "jsonl")
        assert done.code == 0, done.stderr
        return [json.loads(line) for line in done.stdout.split("\n")[:-1]]

    def undo(self, selection, overwrite, race):
        if isinstance(selection, int):
            options = ["--txn", selection]
        else:
            options = ["--start-ts", selection[0], "--end-ts", selection[1]]
        options += ["--overwrite"] if overwrite else []
        run = UndoApplier.run

        def run_after_race(applier):
            race()
            run(applier)

        # The model is of one round. The caller repeats the undo after a race.
        one_round = mock.patch.dict(_apply_in_rounds.__kwdefaults__, rounds=1)
        with one_round, mock.patch.object(UndoApplier, "run", run_after_race):
            done = self._bkctl("undo", *options, "--tidb", self._cluster.tidb, "--apply", "--json")
        assert done.code in (0, 8), done.stderr
        remaining = [each for each in done.document["conflicts"] if not each["overwritten"]]
        assert done.code == (8 if remaining else 0), done.stderr
        return done.document

    def _bkctl(self, *options):
        return bkctl(*options, "--pd", self._cluster.pd, "--filter", f"{DATABASE}.*")


def test_changes_and_undo_agree_with_the_model(release, tmp_path):
    """Check 104 histories in 8 rounds, or in a soak 1,040 histories in 40 rounds."""
    made, counts = tables(PAYLOADS, copies=rounds(1, 2)), Counter()
    with Cluster(tmp_path, release, Settings()) as cluster, contextlib.ExitStack() as stack:
        cluster.start()
        database = RealDatabase(cluster, stack)
        database.sql.run(f"CREATE DATABASE {DATABASE}")
        for table in made:
            database.sql.run(table.create())
        for seed in range(rounds(8, 40)):
            counts += Round(database, made, seed).run()
            for table in made:
                database.sql.run(f"ADMIN CHECK TABLE {table.full_name}")
    print(dict(counts))
    assert all(counts[kind] for kind in model.KINDS), counts
