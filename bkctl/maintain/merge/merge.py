"""Merge a backup chain into one full backup at its end timestamp, without accessing a store.

1. read       read the chain's metadata and plan the key ranges
2. claim      reserve the new backup's name, or resume an unfinished merge
3. merge      workers back up the chain as they would a store, and check its files' hashes
4. publish    write backupmeta last, as for any backup
"""

from __future__ import annotations

import contextlib
import hashlib
import time
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct, field, structs

from bkctl import __version__
from bkctl.backup.publish.br_schemas import with_schemas
from bkctl.backup.publish.report import status_of, with_statistics
from bkctl.backup.publish.resume import (
    BY_TABLE,
    MERGED_SHA256,
    check_same_settings,
    cipher_settings,
    reseal_claim,
    was_started_by_table,
)
from bkctl.backup.publish.throughput import PaceNotes
from bkctl.errors import StorageError, UsageError
from bkctl.keys import KeyRange, KeySet
from bkctl.maintain.merge.chain import MergeChain, read_chain
from bkctl.process.events import Listener, Listeners
from bkctl.process.folders import PrivateFolder, refuse_work_dir_in
from bkctl.repository.backup_dir.checkpoint import FinishedRange, remove_checkpoints
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.report import RangeCounts, Report
from bkctl.repository.backup_dir.report_confirmation import Confirmation
from bkctl.repository.backup_dir.sealed_claim import seal_claim
from bkctl.repository.backupmeta.covered_keys import ContentDigest, CoveredKeys, UncoveredKeys
from bkctl.repository.backupmeta.meta import BackupMeta, RawRange
from bkctl.repository.backupmeta.names import check_new_name, default_backup_name
from bkctl.repository.catalog.entries.summarize import cache_summary
from bkctl.repository.catalog.new_entry import with_catalog_fields
from bkctl.repository.catalog.restorability.unconfirmed import backup_with_backlog, load_backlog
from bkctl.repository.locking.lock import repository_lock
from bkctl.repository.locking.owner import Life, parse_holder
from bkctl.repository.read.gate import ReadGate
from bkctl.source.chain import ChainRef, PlannedChain
from bkctl.source.checkpoints import claim_info, finished_span, keep_finished
from bkctl.source.model.context import RunContext
from bkctl.source.model.output import ScanOutput
from bkctl.source.model.scope import Scope
from bkctl.source.results import RunResult
from bkctl.source.workers import Executor, backup_workers
from bkctl.sst.write.writer import SstFormat
from bkctl.storage.base import Storage
from bkctl.storage.url import StorageSpec, open_storage
from bkctl.tidb.table_filter import TableFilter
from bkctl.verdict.notice import Notify

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher
    from bkctl.remote.read_place import ReadPlace
    from bkctl.remote.topology.backup_hosts import BackupHosts

_FOLDER = "bkctl-merge-"


class MergeRequest(Struct, frozen=True):
    """The options for merging a backup chain into one new full backup.

    - `chain`: the name of the chain's last backup. The default is the newest backup, or the
      newest of the store `store_id`.
    - `name`: the name of the new backup; by default it is based on the end timestamp.
    - `rate_limit`: the maximum bytes per second written by all workers together.
    - `cipher`: decrypts the chain and encrypts the new backup.
    - `allow_gaps`: merge only the keys for which the chain is intact, instead of failing.
    - `wait_lock`: the number of seconds to wait for the repository lock.
    """

    storage: StorageSpec
    chain: str | None = None
    name: str | None = None
    sst: SstFormat = field(default_factory=SstFormat)
    jobs: int = 1
    resume: bool = False
    rate_limit: int | None = None
    work_dir: Path | None = None
    cipher: Cipher | None = None
    allow_gaps: bool = False
    wait_lock: float = 0.0
    store_id: int | None = None
    gate: ReadGate = field(default_factory=ReadGate)

    def __post_init__(self) -> None:
        if self.name is not None:
            check_new_name(self.name)


class MergeResult(Struct, frozen=True):
    """The outcome of merging a backup chain into the full backup `name`.

    `report` is None if nothing was merged: in a dry run, for a chain of one backup, or if the
    metadata is corrupt. `read_on` says where the chain was read, if hosts were available for that.
    """

    chain: MergeChain
    name: str
    report: Report | None
    read_on: ReadPlace | None = None


def plan_merge(request: MergeRequest) -> MergeResult:
    """Return the backup chain that a merge would read and the name that the result would get.

    No backup is written. Raise UsageError if the chain cannot be merged, and StorageError if the
    repository fails.
    """
    with open_storage(request.storage) as storage:
        chain = _chain(request, storage)
        return MergeResult(chain, _name(request, chain), None)


def merge(
    request: MergeRequest,
    listener: Listener,
    is_cancelled: Callable[[], bool] = lambda: False,
    notify: Notify = lambda message: None,
    executor: Executor | None = None,
    hosts: BackupHosts | None = None,
) -> MergeResult:
    """Merge a backup chain into one full backup, on `hosts` if they can, or else on `executor`.

    The new backup is published only if every key range succeeds. A corrupt file fails the ranges
    that need it, and the result's report lists them. A chain with only one backup, or
    with corrupt metadata, is not merged.

    The repository lock is held throughout, and `notify` receives messages about it. Raise
    UsageError before any work starts, RepositoryLockedError if another run is writing, and
    StorageError if the repository fails.
    """
    if executor is None:
        with backup_workers(request.jobs) as own:
            return merge(request, listener, is_cancelled, notify, own, hosts)
    started_at, pace_notes = time.time(), PaceNotes()
    if request.cipher is not None:
        refuse_work_dir_in(request.storage.path, request.work_dir)
    with (
        open_storage(request.storage) as storage,
        repository_lock(
            storage, "merge", notify=notify, wait=request.wait_lock, is_cancelled=is_cancelled
        ) as lock,
    ):
        chain = _chain(request, storage)
        name = _name(request, chain)
        if chain.findings or len(chain.backups) == 1:
            return MergeResult(chain, name, None)
        backup_dir = BackupDir(storage, name)
        chain = _keep_original_splitting(chain, backup_dir)
        finished = _claim_or_resume(request, storage, backup_dir, chain)
        output = ScanOutput(
            storage,
            request.storage,
            name,
            sst=request.sst,
            cipher=request.cipher,
            rate_limit=request.rate_limit,
            by_table=chain.has_schemas,
        )
        remote = None if hosts is None else hosts.reaching((request.storage, chain.samples))
        listeners = Listeners(listener, pace_notes)
        context = RunContext(executor, listeners, is_cancelled, notify, hosts=remote)
        result = _run(request, chain, output, finished, context)
        report = _report(request, name, chain, result, finished, started_at)
        report = _with_backlog(report, storage, chain)
        report = structs.replace(report, pace=pace_notes.pace)
        if report.status == "ok":
            meta = _meta(chain, result)
            if output.by_table:
                wanted = TableFilter.of_recorded(report.filter)
                covered = report.covered or ()
                meta, notes = with_schemas(
                    backup_dir, meta, covered, request.cipher, wanted=wanted, notify=notify
                )
                report = structs.replace(report, notes=(*report.notes, *notes))
            report = with_catalog_fields(backup_dir, meta, report)
            report = backup_dir.publish(meta, report, lock.check)
            with contextlib.suppress(StorageError):  # the backup is already published
                backup_dir.remove_unnamed({file.name for file in meta.files})
            with contextlib.suppress(StorageError):
                remove_checkpoints(storage, name)
            cache_summary(backup_dir)
        else:
            backup_dir.write_report(report)
        return MergeResult(chain, name, report, None if hosts is None else hosts.take_place())


def _chain(request: MergeRequest, storage: Storage) -> MergeChain:
    return read_chain(
        storage,
        request.storage,
        request.gate,
        request.chain,
        request.cipher,
        store_id=request.store_id,
        allow_gaps=request.allow_gaps,
    )


def _name(request: MergeRequest, chain: MergeChain) -> str:
    kind = "raw" if chain.is_raw else "full"
    return request.name or default_backup_name(chain.last.facts.end_ts or 0, kind)


def _keep_original_splitting(chain: MergeChain, backup_dir: BackupDir) -> MergeChain:
    """Return `chain`, adjusted so that a resumed merge divides its output files as it did before.

    If `chain.has_schemas` is set, a merge starts a new SST file for each table. If the interrupted
    merge in `backup_dir` did not work that way, the returned chain has `has_schemas=False`.
    """
    if backup_dir.read_claim() is None or was_started_by_table(backup_dir, None):
        return chain
    return structs.replace(chain, has_schemas=False)


def _claim_or_resume(
    request: MergeRequest, storage: Storage, backup_dir: BackupDir, chain: MergeChain
) -> list[FinishedRange]:
    """Reserve the name of the merged backup, or resume an unfinished merge of that name.

    Return the key ranges that are already finished.
    """
    settings = _settings(request, chain)
    if not request.resume and not _is_abandoned(backup_dir, settings):
        info = claim_info("merge", settings)
        backup_dir.claim(seal_claim(info, backup_dir.name, request.cipher))
        return []
    check_same_settings(backup_dir, settings)
    reseal_claim(backup_dir, claim_info("merge", settings))
    return keep_finished(storage, backup_dir, chain.ranges, is_raw=chain.has_plain_keys)


def _is_abandoned(backup_dir: BackupDir, settings: dict[str, object]) -> bool:
    """Return whether `backup_dir` holds an interrupted merge that can be resumed.

    The process that started it must have run on this machine and be dead, and it must have used the
    same `settings`.
    """
    claim = backup_dir.read_claim()
    if claim is None or parse_holder(claim).life() is not Life.GONE:
        return False
    with contextlib.suppress(UsageError):
        check_same_settings(backup_dir, settings)
        return True
    return False


def _settings(request: MergeRequest, chain: MergeChain) -> dict[str, object]:
    """Return the settings to record in backup.lock, which a resumed merge must match."""
    facts = chain.last.facts
    settings: dict[str, object] = {
        "cluster_id": facts.cluster_id or 0,
        "store_id": facts.store_id or 0,
        "start_ts": 0,
        "end_ts": facts.end_ts or 0,
        "mode": "raw" if chain.is_raw else "txn",
        "cf": chain.family,
        **request.sst.settings(),
        "merged_from": list(chain.names),
        MERGED_SHA256: _chain_hash(chain),
        **({"filter": list(facts.filter_rules)} if facts.filter_rules else {}),
        **cipher_settings(request.cipher),
        **({BY_TABLE: True} if chain.has_schemas else {}),
    }
    if facts.window is not None:
        settings["start_key"] = facts.window.start_key.hex().upper()
        settings["end_key"] = facts.window.end_key.hex().upper()
    return settings


def _chain_hash(chain: MergeChain) -> str:
    """Return a hash of the chain that changes if a backup is replaced under the same name."""
    return hashlib.sha256(b"".join(each.facts.sha256 for each in chain.backups)).hexdigest()


def _run(
    request: MergeRequest,
    chain: MergeChain,
    output: ScanOutput,
    finished: list[FinishedRange],
    context: RunContext,
) -> RunResult:
    """Scan the chain's remaining key ranges into `output`.

    `finished` lists the ranges that an earlier, interrupted merge completed. They are not merged
    again, but the returned result includes them and their files.
    """
    facts = chain.last.facts
    ref = ChainRef(request.storage, chain.names, store_id=facts.store_id or 0, checks_hashes=True)
    scope = Scope(
        facts.end_ts or 0,
        is_raw=chain.is_raw,
        family=chain.family or "default",
        api_version=chain.api_version,
    )
    files = [each.planned.file for each in chain.files]
    spans = [finished_span(record, chain.has_plain_keys) for record in finished]
    with PrivateFolder(_FOLDER, request.work_dir) as folder:
        source = PlannedChain(ref, chain.excerpts, scope, files, chain.ranges, work_dir=folder)
        result = source.scan(output, spans, context)
    for done in finished:
        result.done += 1
        result.files += done.files
    return result


def _report(
    request: MergeRequest,
    name: str,
    chain: MergeChain,
    result: RunResult,
    finished: list[FinishedRange],
    started_at: float,
) -> Report:
    facts = chain.last.facts
    report = Report(
        name=name,
        status=status_of(result),
        mode="raw" if chain.is_raw else "txn",
        start_ts=0,
        end_ts=facts.end_ts or 0,
        store_id=facts.store_id or 0,
        cluster_id=facts.cluster_id or 0,
        ranges=RangeCounts(
            len(chain.ranges), result.done, len(result.failures), len(chain.skipped)
        ),
        skipped=chain.skipped,
        gaps=chain.gaps,
        storage=str(request.storage),
        started_at=started_at,
        codec=request.sst.compression.codec,
        resumed=len(finished),
        merged_from=chain.names,
        merged_sha256=facts.sha256,
        covered=chain.through.annotate(CoveredKeys(keys, 0) for keys in chain.complete_keys.ranges),
        complete_through=chain.through.least(chain.window),
        uncovered=tuple(
            UncoveredKeys(keys, 0, "the backup chain did not cover these keys")
            for keys in (chain.window - chain.complete_keys).ranges
        ),
        notes=(*chain.holes, *filter(None, [facts.later_commits])),
        lineages=chain.lineages,
        minority=chain.minority,
        stopped=chain.stopped,
        unknown=facts.unknown,
        keyspaces=chain.keyspaces,
        filter=facts.filter_rules,
        contents=_contents(request, chain, result),
    )
    difference = chain.wrong or chain.doubt
    if difference or chain.is_doubted:
        is_undecided = bool(chain.doubt) and not chain.wrong
        inherited = Confirmation(difference=difference, ends_chain=True, is_undecided=is_undecided)
        report = structs.replace(report, confirmation=inherited)
    return with_statistics(report, result)


def _with_backlog(report: Report, storage: Storage, chain: MergeChain) -> Report:
    """Return the report with the changes of the chain that TiKV has yet to confirm."""
    if (unfinished := backup_with_backlog(chain.backups)) is None:
        return report
    inherited = structs.replace(
        report.confirmation or Confirmation(),
        sample_failure=unfinished.facts.sample_failure,
        has_backlog=True,
        backlog=load_backlog(storage, unfinished),
    )
    return structs.replace(report, confirmation=inherited)


def _contents(
    request: MergeRequest, chain: MergeChain, result: RunResult
) -> tuple[ContentDigest, ...]:
    """Return the digests from which the next backup finds its changes.

    Those of the chain's last backup are preferred, because they also describe the stores' files.
    """
    key_check = request.cipher.check_value if request.cipher else ""
    described = KeySet.of(each.keys for each in chain.contents)
    if key_check == chain.last.facts.key_check and described == chain.complete_keys:
        return chain.contents
    return tuple(sorted(result.contents, key=lambda each: each.keys.start_key))


def _meta(chain: MergeChain, result: RunResult) -> BackupMeta:
    facts = chain.last.facts
    window = facts.window or KeyRange(b"", b"")
    raw_ranges = (RawRange(window.start_key, window.end_key, chain.family),)
    return BackupMeta(
        cluster_id=facts.cluster_id or 0,
        cluster_version="",
        files=tuple(result.files),
        start_version=0,
        end_version=facts.end_ts or 0,
        is_raw_kv=chain.is_raw,
        is_txn_kv=not chain.is_raw,
        raw_ranges=raw_ranges if chain.is_raw else (),
        api_version=chain.api_version,
        backup_size=sum(file.size for file in result.files),
        br_version=f"bkctl {__version__}",
    )
