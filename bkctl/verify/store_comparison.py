"""Compare a backup with stores: open them, plan the comparison, and run it on the workers."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from msgspec import Struct
from msgspec.structs import replace

from bkctl.errors import CorruptionError
from bkctl.process.events import Listener
from bkctl.remote.topology.backup_hosts import chain_samples, sample_objects
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backupmeta.meta import BackupMeta
from bkctl.source.gc_check import latest_pairs, stored_safe_point
from bkctl.source.model.context import RunContext
from bkctl.source.model.replica_check import ReplicaCheck
from bkctl.source.model.request import SourceRequest
from bkctl.source.planning_steps import describe_repairs
from bkctl.source.replica_comparison import compare_replicas
from bkctl.source.stores import StoreSource, opened_stores
from bkctl.source.workers import LocalExecutor, backup_workers
from bkctl.storage.url import StorageSpec
from bkctl.tidb.schema.comparable_keys import comparable_keys
from bkctl.verdict.notice import Notify
from bkctl.verify.against.chain_plan import ComparedChain, is_collected_past
from bkctl.verify.against.comparison_plan import (
    Against,
    Comparable,
    avoid_damage,
    check_stores,
    not_compared_message,
    plan_comparison,
    source_request,
)
from bkctl.verify.against.difference_counts import CauseCount, Differences, add_up, add_up_chain
from bkctl.verify.files.metadata import CheckedMetadata
from bkctl.verify.jobs.dispatcher import VerifyWorkers
from bkctl.verify.jobs.messages import CompareJob, JobResult

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher
    from bkctl.raft.stores import Stores


class Compared(Struct, frozen=True):
    """The keys that differ from the stores, each job's result, and how the replicas compare."""

    differences: Differences
    results: list[JobResult]
    replicas: ReplicaCheck | None


class StoreComparison:
    """Compares backups in the repository `spec` with the stores that `against` specifies."""

    def __init__(
        self,
        spec: StorageSpec,
        workers: VerifyWorkers,
        against: Against,
        listener: Listener,
        cipher: Cipher | None,
        notify: Notify,
    ) -> None:
        self._spec, self._workers, self._against = spec, workers, against
        self._listener, self._cipher, self._notify = listener, cipher, notify

    def run(
        self,
        backup_dir: BackupDir,
        description: CheckedMetadata,
        meta: BackupMeta,
        chain: ComparedChain | None,
        why_alone: str,
    ) -> Compared:
        """Compare a backup with the stores, together with its `chain` if it has one.

        `why_alone` says why an incremental backup has none. Errors from opening a store propagate.
        """
        against, workers = self._against, self._workers

        if against.remote is not None:
            # The hosts that pass this check open a directory themselves, without the relay.
            names = sample_objects(backup_dir, meta.files)
            workers.hosts_reaching(
                (self._spec, [*names, *chain_samples(chain.backups if chain else ())])
            )

        def compare(source: StoreSource) -> list[JobResult]:
            nonlocal chain
            assignment, stores = check_stores(source, meta), source.stores
            if chain is not None:
                chain = _with_state_of_stores(chain, stores, against, meta)
            parts = plan_comparison(stores, against, backup_dir, meta, description, chain)
            if assignment is not None:
                for message in describe_repairs(assignment):
                    self._notify(message)
                parts = avoid_damage(parts, assignment)
            return self._compare_parts(parts, stores, backup_dir, meta)

        # Only the stores are opened by a local executor; the verifier's own workers read them.
        executor = against.remote or LocalExecutor(workers.pool, workers.jobs)
        context = RunContext(executor, self._listener, lambda: False, self._notify)
        request = source_request(against, meta, workers.jobs)
        request = request.with_replicas(self._compare_replicas(request, context))
        # A comparison stores nothing, so the source may repeat all of it if a host is lost.
        with opened_stores(request, context, compare) as results:
            found = add_up(
                CauseCount(e.differing, e.differences, e.last_difference) for e in results
            )
        if chain is None:
            return Compared(replace(found, alone=why_alone), results, request.replicas)
        counted = [result.causes for result in results]
        return Compared(add_up_chain(found, counted, chain.is_collected), results, request.replicas)

    def _compare_replicas(self, request: SourceRequest, context: RunContext) -> ReplicaCheck | None:
        """Compare the stores' replicas with one another; return None if there is only one store.

        The result lets the backup be compared with the data on which most replicas agree.
        """
        if not request.others:
            return None
        if self._against.remote is not None:
            return compare_replicas(request, context)
        with backup_workers(request.jobs) as executor:
            return compare_replicas(request, replace(context, executor=executor))

    def _compare_parts(
        self,
        parts: Iterable[Comparable],
        stores: Stores,
        backup_dir: BackupDir,
        meta: BackupMeta,
    ) -> list[JobResult]:
        remote, listener = self._against.remote, self._listener
        jobs: list[CompareJob] = []
        store_indexes: list[int] = []
        not_compared: list[JobResult] = []
        for part in parts:
            if part.trouble:
                not_compared.append(JobResult(error=not_compared_message(part)))
                continue
            source = stores.sources[part.number]
            store_indexes.append(part.number)
            jobs.append(
                CompareJob(
                    len(jobs),
                    self._spec,
                    backup_dir.name,
                    source.db_dir,
                    source.path,
                    part.snapshot,
                    part.segment,
                    self._cipher,
                )
            )
        results = self._workers.run_on_stores(
            jobs, meta, listener, remote, stores.sources, store_indexes
        )
        return results + not_compared


def _with_state_of_stores(
    chain: ComparedChain, stores: Stores, against: Against, meta: BackupMeta
) -> ComparedChain:
    """Add to `chain` whether GC has passed its end, and which of its keys can be compared."""
    end_ts = meta.end_version
    chain = replace(chain, is_collected=is_collected_past(end_ts, against.safe_point))
    if meta.is_raw_kv:
        return chain
    # TiDB stores its safe point and deletes dropped tables before it tells PD.
    if not chain.is_collected and (stored_safe_point(stores) or 0) > end_ts:
        chain = replace(chain, is_collected=True)
    if chain.comparable is None and not chain.is_collected:
        with suppress(CorruptionError):  # All keys are compared then.
            records = partial(latest_pairs, stores.sources, ts=end_ts)
            return replace(chain, comparable=comparable_keys(records))
    return chain
