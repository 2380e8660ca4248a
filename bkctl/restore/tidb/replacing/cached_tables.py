"""Turns the CACHE option of an old table off for its swap, and on again if that never came.

TiDB neither alters nor renames a cached table. A mark in the cluster outlasts the run, which a
checkpoint in a container does not.
"""

from __future__ import annotations

from bkctl.clients.kv.one_phase import write_marker
from bkctl.clients.pd import PdClient
from bkctl.clients.sql import StatementRejectedError
from bkctl.restore.cluster.checks.preflight import Reader
from bkctl.restore.tidb.loading.load import LAYOUT
from bkctl.restore.tidb.objects.create_tables import folded
from bkctl.restore.tidb.session import sql_phase
from bkctl.restore.tidb.steps.job import Job
from bkctl.tidb.rewrite.rename_rules import TableName, shown_name
from bkctl.tidb.schema.ddl import quoted
from bkctl.tidb.schema.restore_marks import UNCACHED_TABLES, uncached_mark
from bkctl.verdict.notice import routine


def read_uncached(pd: PdClient) -> set[int]:
    """Return the IDs of the tables that have a mark from `uncache`."""
    marks = Reader(LAYOUT, pd, pd.tso()).pairs(*UNCACHED_TABLES)
    return {int(value) for _, value in marks if value.isdigit()}


def uncache(job: Job, name: TableName, table_id: int) -> None:
    """Mark a table as one that was cached, and turn that option off."""
    write_marker(job.stores, uncached_mark(table_id), b"%d" % table_id)
    job.sql.rows(f"ALTER TABLE {quoted(*name)} NOCACHE")


def cache_again(job: Job, name: TableName, table_id: int) -> None:
    """Undo the `uncache` of a run that has died."""
    job.sql.wait_for_jobs({folded(name)}, job.warn)
    try:
        with sql_phase(f"TiDB is caching {shown_name(name)} again"):
            job.sql.rows(f"ALTER TABLE {quoted(*name)} CACHE")
    except StatementRejectedError as e:  # It may have grown too large, and is to be replaced.
        job.warn(routine(f"cannot cache {shown_name(name)} again until it is replaced: {e}"))
    else:
        remove_mark(job, table_id)


def remove_mark(job: Job, table_id: int) -> None:
    """Forget that a table was cached."""
    write_marker(job.stores, uncached_mark(table_id), None)
