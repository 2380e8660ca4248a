"""The last step of a restore, which gives the checked tables their final names."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import ExitStack

from bkctl.restore.cluster.checks.subscribers import Changefeed
from bkctl.restore.tidb.model import Replacement
from bkctl.restore.tidb.objects.publish_tables import publish
from bkctl.restore.tidb.objects.select_tables import ChosenTable
from bkctl.restore.tidb.progress import Stage
from bkctl.restore.tidb.steps.job import Job
from bkctl.restore.tidb.taken_names import taken_names_error
from bkctl.tidb.rewrite.rename_rules import TableName


class Publisher:
    """Publishes tables whose names are free. The `Replacer` of --replace is its other form."""

    counts_orphans_last = False
    """Whether the application can write to the tables before they have all foreign keys."""

    refreshed_cluster = 0
    """The cluster's ID if a later --replace may drop the new tables."""

    def __init__(self, job: Job) -> None:
        self._job = job

    @property
    def run_id(self) -> str:
        """The name of the files with the SQL that is left to the user."""
        return self._job.checkpoint.name

    def check(self) -> None:
        """Raise UsageError if the tables could not get their names."""
        job = self._job
        if taken := job.tables.taken():
            raise taken_names_error(job.request, job.tables, taken, job.lost.lost_ids(taken))

    def claim(self, feeds: Sequence[Changefeed], stack: ExitStack) -> None:
        """Raise UsageError if a changefeed or another run is in the way, and keep others away."""

    def clean_up(self) -> None:
        """Remove what dead runs have left."""

    def hold_back(self, feeds: Sequence[Changefeed], problems: dict[TableName, str]) -> None:
        """Add the further tables that must keep their temporary names to `problems`."""

    def publish(self, finished: Sequence[ChosenTable], *, is_replicated: bool) -> list[str]:
        """Give the `finished` objects their names, and return what is left to the user."""
        job = self._job
        for each in finished:
            job.records[each.new_name].stage = Stage.PUBLISHED
        job.checkpoint.save()
        # Even a RENAME that fails may have taken effect.
        job.tables.keep(each.new_name for each in finished)
        checked, users = [e for e in finished if e.has_rows], job.request.into.what.accounts
        self._swap(checked, is_replicated=is_replicated)
        return publish(job.sql, job.tables, checked, users, is_replicated=is_replicated)

    def _swap(self, checked: Sequence[ChosenTable], *, is_replicated: bool) -> None:
        """Publish the tables that take the place of others."""

    def result(self, failed: Collection[TableName]) -> Replacement | None:
        """Return what has been replaced, or what would be."""
        return None
