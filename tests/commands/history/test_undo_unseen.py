"""Tests that `undo --apply` refuses a source that lacks later writes, if PD would show them."""

import contextlib
import json
from types import SimpleNamespace

import pytest

from bkctl.clients.sql import StatementRejectedError
from bkctl.codec.tso import compose
from bkctl.commands.history import undo as command
from bkctl.commands.history.undo_unseen import require_later_writes
from bkctl.errors import UsageError
from bkctl.history.undo.rules import live_table
from tests.history.undo.world import MemoryHistory
from tests.sql_forms.watch import note
from tests.support.console import bkctl
from tests.support.fake_cluster.cluster import Cluster
from tests.support.source.running_stores import write_raft_logs
from tests.support.subprocess_runs import beside
from tests.tidb.made import meta_key, name_of, table_info

pytestmark = pytest.mark.usefixtures("one_process")
APPLY = "--tidb", "127.0.0.1:1", "--apply"
EARLY, LATE = "19700101-00:00:00.000 +0000", "20990101-00:00:00.000 +0000"
WITHOUT_TIDB = """
import contextlib
from bkctl.__main__ import main
from bkctl.commands.history import undo
undo.SqlClient = lambda *_: contextlib.nullcontext(object())
main()
"""


def tidb(safe_point):
    """Return a client of a TiDB with that GC safe point, whose user may not read mysql.tidb."""

    def rows(query):
        note(query)
        if "mysql.tidb" in query:
            raise StatementRejectedError("SELECT command denied", 1142)
        return [("tidb_gc_safe_point", safe_point)] if safe_point is not None else []

    return SimpleNamespace(rows=rows)


@pytest.mark.parametrize(("safe_point", "code"), [(EARLY, 2), ("", 2), (LATE, 0), (None, 0)])
def test_copied_stores_are_applied_only_if_the_cluster_cannot_replace_them(
    shop, monkeypatch, safe_point, code
):
    plans = []
    monkeypatch.setattr(command, "SqlClient", lambda *_: contextlib.nullcontext(tidb(safe_point)))
    monkeypatch.setattr(live_table, "LiveTables", lambda sql: None)
    monkeypatch.setattr(command, "_apply", lambda sql, plan, **_: plans.append(plan))
    outcome = bkctl("undo", *shop.db, "--txn", shop.ids["insert"], *APPLY)
    assert (outcome.code, len(plans)) == (code, 0 if code else 1), outcome.stderr
    assert ("specify --pd instead" in outcome.stderr) == bool(code)
    assert ("assumed in shop.renamed: no write after the end" in outcome.stdout) != bool(code)


def test_log_is_applied_without_pd_only_if_gc_has_passed_its_end():
    log = MemoryHistory([], {}, compose(1_000_000), compose(2_000_000))
    require_later_writes(log, tidb(LATE))
    for safe_point in (EARLY, None):
        with pytest.raises(UsageError, match="; add --pd"):
            require_later_writes(log, tidb(safe_point))


@pytest.mark.thorough
def test_running_stores_are_applied_only_with_pd(tmp_path):
    with Cluster(tmp_path, stores=2, bounds=[b"m"], has_raft=True) as cluster:
        start, end = (cluster.now() - compose(60_000 * minutes) for minutes in (6, 5))
        for key, document in (
            (meta_key(b"DBs", b"DB:2"), {"id": 2, "db_name": name_of("shop"), "state": 5}),
            (meta_key(b"DB:2", b"Table:9"), table_info(9, "t")),
        ):
            cluster.commit(key, start - 2, start - 1, json.dumps(document).encode())
        write_raft_logs(cluster)
        words = ["undo", "--start-ts", start, "--end-ts", end, "--priority", "normal", *APPLY]
        words += [word for id in cluster.state.stores for word in ("--db", cluster.store_path(id))]
        refused = beside(*words, script=WITHOUT_TIDB)
        done = beside(*words, "--pd", cluster.pd_address, script=WITHOUT_TIDB)
    assert (refused.returncode, "could destroy a later write" in refused.stderr) == (2, True)
    assert done.returncode == 0, done.stderr
