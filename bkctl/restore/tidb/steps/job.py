"""Chooses the tables of a restore, and opens what all of its steps use."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import ExitStack
from functools import cached_property

from msgspec import Struct
from msgspec.structs import replace

from bkctl.clients.health.blocked_stores import check_stores
from bkctl.clients.pd import PdClient, StoreInfo
from bkctl.clients.tikv import StoreClient
from bkctl.restore.cluster.advice import how_to_resume, selection_of
from bkctl.restore.cluster.checkpoint import Checkpoint, CheckpointSubject, open_checkpoint
from bkctl.restore.cluster.checks.preflight import choose_split_keys
from bkctl.restore.plan import RestorePlan
from bkctl.restore.tidb.loading.log_copies import LogCopies
from bkctl.restore.tidb.lost_rows import LostRows
from bkctl.restore.tidb.model import TablesRequest
from bkctl.restore.tidb.objects.backed_up_tables import BackedUpTables
from bkctl.restore.tidb.objects.create_tables import NewTables
from bkctl.restore.tidb.objects.select_tables import ChosenTable
from bkctl.restore.tidb.progress import Progress, TableProgress, restore_digest
from bkctl.restore.tidb.session import RestoreSession
from bkctl.tidb.rewrite.rename_rules import TableName
from bkctl.user_data import private
from bkctl.verdict.notice import Message, Notify


class Job(Struct, frozen=True, dict=True):
    """The selected tables, the connections to the cluster, and the `progress` of the tables.

    `notes` collects the warnings that wait for the result.
    """

    request: TablesRequest
    plan: RestorePlan
    source: BackedUpTables
    pd: PdClient
    stores: StoreClient
    store_list: Sequence[StoreInfo]
    sql: RestoreSession
    checkpoint: Checkpoint[Progress]
    progress: Progress
    warn: Notify
    is_dry_run: bool
    notes: list[Message] = []

    @property
    def caution(self) -> Notify:
        """Takes the warnings that a dry run reports too."""
        return self.notes.append if self.is_dry_run else self.warn

    @cached_property
    def records(self) -> dict[TableName, TableProgress]:
        """Each table's progress, by its new name."""
        names = (each.new_name for each in self.source.chosen)
        return dict(zip(names, self.progress.tables, strict=True))

    @cached_property
    def tables(self) -> NewTables:
        """The tables in the cluster."""
        tables = NewTables(self.sql, self.source.chosen, self.progress.stamp)
        tables.in_place = {name for name, each in self.records.items() if each.is_in_place}
        return tables

    @cached_property
    def log(self) -> LogCopies:
        """The copies of the ingested files for a log backup task."""
        return LogCopies(self.request, self.stores, self.progress, self.records)

    @cached_property
    def lost(self) -> LostRows:
        """The restored rows that live tables have lost."""
        return LostRows(self.request, self.pd, self.sql, self.plan.chain[-1].facts.cluster_id)

    @cached_property
    def borders(self) -> list[bytes]:
        """The keys at which the tables are split for the load."""
        return choose_split_keys(self.plan, self.progress.region_size)

    @cached_property
    def digests(self) -> dict[TableName, str]:
        """A digest of each table's definition and files in the backup."""
        return self.source.digests()

    def afresh(self) -> Job:
        """Return this job without the progress of an earlier run."""
        new, old = _new_progress(self.request, self.source, self.pd), self.progress
        # br deletes only the files of finished records.
        new.log_record, new.log_task = old.log_record, old.log_task
        return replace(self, progress=new)

    def passed(self, failed: Collection[TableName]) -> list[ChosenTable]:
        """Return the tables that are restored, and have `failed` no check."""
        return [each for each in self.tables.remaining if each.new_name not in failed]

    def advice(self) -> str:
        """Return advice on how to resume the restore, and how to abandon it."""
        advice = ["it cannot be resumed"]
        if self.checkpoint.is_kept:
            advice = [f"to continue, {how_to_resume(self.request.into.what, self.plan)}"]
        if removal := "; ".join(self.tables.removal):
            advice.append(f"To give it up, remove its incomplete objects with: {private(removal)}")
        elif self.tables.has_complete:
            advice.append(
                "The tables are complete, but some may still have a temporary name "
                "(*_restoring_*) or lack their foreign keys"
            )
        return ". ".join(advice)


def choose(request: TablesRequest, plan: RestorePlan, stack: ExitStack, warn: Notify | None) -> Job:
    """Select the tables, connect, and open the checkpoint. `warn` is None for a dry run."""
    into, tell = request.into, warn or (lambda message: None)
    source = BackedUpTables(into.what, plan, request.renames, request.empty_indexes)
    pd = stack.enter_context(PdClient(into.pd, into.tls, stall_seconds=into.deadline))
    check_stores(pd, tell)
    stores, listed = StoreClient(pd), pd.stores()
    sql = stack.enter_context(RestoreSession(request.sql))
    selection = f"{selection_of(into.what, plan)} with --tidb ({len(source.chosen):,} selected)"
    checkpoint = stack.enter_context(
        open_checkpoint(
            into.checkpoint_storage,
            restore_digest(pd.cluster_id, plan.end_ts, source.chosen),
            CheckpointSubject(pd.cluster_id, selection),
            Progress,
            warn,
            resumes=into.resume,
            is_optional=into.checkpoint_storage is None and not into.resume,
            cipher=into.what.backup.cipher,
        )
    )
    progress = checkpoint.state or _new_progress(request, source, pd)
    return Job(request, plan, source, pd, stores, listed, sql, checkpoint, progress, tell, not warn)


def _new_progress(request: TablesRequest, source: BackedUpTables, pd: PdClient) -> Progress:
    records = [TableProgress() for _ in source.chosen]
    # The first hexadecimal digit is a letter, so that no name looks like one with a date.
    stamp = pd.tso() >> 18 | 0xA00000
    return Progress(stamp, request.into.region_size, records, has_json_digests=True)
