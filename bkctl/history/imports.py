"""Note the tables that IMPORT INTO was loading at the start or the end of a history."""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial

from bkctl.errors import CorruptionError, KeyIsLockedError, SourceError
from bkctl.history.model import HasSnapshots, History
from bkctl.history.schemas import PhysicalTable
from bkctl.storage.base import DeniedError, UnreadableFileError
from bkctl.tidb.values.import_jobs import ONLY_JOB_TABLE, find_job_table, read_loaders
from bkctl.tidb.values.supported_features import UnsupportedTableError
from bkctl.verdict.kinds import Kind
from bkctl.verdict.notice import Notice


def note_imports(history: History, tables: Iterable[PhysicalTable]) -> list[Notice]:
    """Set the import jobs of `tables`, and return a notice if the jobs cannot be read."""
    if not isinstance(history, HasSnapshots):
        return []
    try:
        job_table = find_job_table(history.schemas(ONLY_JOB_TABLE)[1])
        at_start, at_end = (
            read_loaders(job_table, partial(history.pairs_at, ts))
            for ts in (history.start_ts, history.end_ts)
        )
    except (
        CorruptionError,
        DeniedError,
        KeyIsLockedError,
        SourceError,
        UnreadableFileError,
        UnsupportedTableError,
    ):
        return [Notice(Kind.UNKNOWN_IMPORTS)]
    for table in tables:
        table.import_at_start = at_start.get(table.definitions[0].info.id, "")
        table.import_at_end = at_end.get(table.definitions[-1].info.id, "")
    return []
