"""Summarize one directory of a repository: which backup it holds, or why it is not usable.

The summary comes from three objects, each of which may be missing:

    backupmeta     marks the backup as finished; has the files, time range and cluster ID
    report.json    has the same facts and the store ID, also for failed runs; without it, it is
                   unknown whether a bkctl backup is missing data
    backup.lock    records who started the run, when, and with which settings; without it, the
                   requested key range is taken from the report

With the key, an encrypted backup is summarized from its authenticated files, and otherwise from its
public ones. Pins and tags come from `tags.json`. Large metadata is summarized once, in the cache.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable
from functools import lru_cache
from itertools import islice

from msgspec import Struct
from msgspec.structs import replace

from bkctl.errors import (
    CorruptionError,
    ReadError,
    StorageError,
    UnknownFormatError,
    UsageError,
    seen_from,
)
from bkctl.keys import ALL_KEYS, KeySet
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.pins_tags import NO_MARKS, UNREADABLE, read_marks
from bkctl.repository.backup_dir.recovery_point import infer_recovery_point
from bkctl.repository.backup_dir.report import MODES, KeyRange, Report
from bkctl.repository.backup_dir.report_confirmation import Confirmation
from bkctl.repository.backup_dir.report_file import SEALED_FIELD
from bkctl.repository.backup_dir.stored_backup import FULL_REPORT_NAME
from bkctl.repository.backupmeta.authenticated_meta import ForgedError, Trust
from bkctl.repository.backupmeta.br_compat import detect_layout, is_own, least_br
from bkctl.repository.backupmeta.encrypted_meta import EncryptedMetaError, key_problem
from bkctl.repository.backupmeta.meta import PARTIAL_RESULT
from bkctl.repository.backupmeta.names import META_NAME, PARTS_FOLDER, REPORT_NAME
from bkctl.repository.catalog import cache
from bkctl.repository.catalog.entries.adoption_id import adoption_id
from bkctl.repository.catalog.entries.claim import (
    Claim,
    join_rules,
    normalized_rules,
    parse_claim,
    settings_in,
)
from bkctl.repository.catalog.entries.meta_totals import MetaTotals
from bkctl.repository.catalog.entries.scope import BackupScope
from bkctl.repository.catalog.entries.summary import BackupFacts, BackupState, BackupSummary
from bkctl.repository.catalog.logs.log_backup import read_base_truncation, read_log_range
from bkctl.repository.locking.liveness import is_running
from bkctl.storage.base import DeniedError, MissingTargetError, ObjectInfo, Storage
from bkctl.storage.br_repository import is_br_repository
from bkctl.storage.wrapping import WrappedStorage

_LARGE_META = 1 << 20
_LARGE_REPORT = 16 << 10
_reading_large = threading.Lock()


def summarize(
    storage: Storage,
    backup_dir: BackupDir,
    *,
    fills_cache: bool = False,
    trusts_cache: bool = True,
    may_be_brief: bool = False,
) -> BackupSummary:
    """Return the summary of a backup directory, from the cache or else from its metadata.

    Corruption is reported in the summary. Raise StorageError if the storage fails.
    """
    meta_info = storage.stat(backup_dir.object_name(META_NAME))
    read_claim, key, claimed = lru_cache(backup_dir.read_claim), b"", b""
    with contextlib.suppress(CorruptionError):  # `_read_summary` reports it.
        if meta_info is not None and settings_in(claimed := read_claim() or b""):
            key = cache.fingerprint_of(backup_dir, meta_info, claimed)
    # Commands with and without the key keep their own entries, which earlier releases do not read.
    keyless = "public" if f'"{SEALED_FIELD}"'.encode() in claimed else "summary"
    name = cache.entry_name(backup_dir.name, "sealed" if storage.meta_cipher else keyless)
    summary = cache.read_entry(storage, name, key, BackupSummary) if trusts_cache else None
    if summary is None or (summary.name, summary.fingerprint) != (backup_dir.name, key):
        brief = _read_brief(backup_dir, read_claim) if may_be_brief and key else None
        if may_be_brief and key and brief is None and storage.meta_cipher is not None:
            brief = _brief_without_hmac(
                backup_dir, cache.read_entry(storage, name, key, BackupSummary)
            )
        summary = brief or _read_summary(backup_dir, meta_info, read_claim)
        # The tables of a backup that br took may be encrypted.
        if summary.is_complete and summary.facts.br_tables is None and not summary.damage:
            summary = replace(summary, fingerprint=key)
        if fills_cache:
            cache.write_entry(storage, name, summary.fingerprint, summary)
    summary = _with_br_layout(backup_dir, summary)
    if summary.state in (BackupState.UNFINISHED, BackupState.LOG):
        return summary
    if (facts := summary.facts).adopted or facts.series_peers:
        lists = {"adopted": _shared(facts.adopted), "series_peers": _shared(facts.series_peers)}
        summary = replace(summary, facts=replace(facts, **lists))
    try:
        return replace(summary, marks=read_marks(storage, backup_dir))
    except CorruptionError as e:
        return replace(summary, marks=UNREADABLE, remark=summary.remark or str(e))


@lru_cache(maxsize=16)
def _shared(entries: tuple[str, ...]) -> tuple[str, ...]:
    """Return one copy of a list that many backups inherit."""
    return entries


def cache_summary(backup_dir: BackupDir) -> BackupSummary | None:
    """Cache and return the summary of a backup that was just published, if the storage allows."""
    with contextlib.suppress(StorageError):
        if backup_dir.storage.meta_cipher is not None:  # `status` may never get the key.
            cache_summary(_without_key(backup_dir))
        return summarize(backup_dir.storage, backup_dir, fills_cache=True)
    return None


def _read_head(
    backup_dir: BackupDir, read_claim: Callable[[], bytes | None]
) -> tuple[Report | None, Claim | None]:
    """Return the head of a large backup's report and its claim; with a key, only sealed ones."""
    if backup_dir.storage.meta_cipher is not None:
        listing = backup_dir.read_listing()
        # The report of another backup can have been put here.
        if listing is None or listing.report.name != backup_dir.name:
            return None, None
        return listing.report, parse_claim(listing.claim)
    info = backup_dir.storage.stat(backup_dir.object_name(REPORT_NAME))
    claim = parse_claim(read_claim())
    if info is None or info.size < _LARGE_REPORT or claim is None or claim.window is None:
        return None, None
    return backup_dir.read_report_head(info.size), claim


def _read_brief(
    backup_dir: BackupDir, read_claim: Callable[[], bytes | None]
) -> BackupSummary | None:
    """Summarize a large, ordinary backup from the head of its report, or else return None."""
    report, claim = _read_head(backup_dir, read_claim)
    if claim is None or claim.window is None or (report and report.is_public):
        return None
    if not (report and report.complete_through and report.started_at and report.backupmeta_sha256):
        return None
    if (report.status, report.mode) != ("ok", "txn") or not (
        report.store_id or claim.is_of_several
    ):
        return None
    facts = replace(
        _with_report(_facts_from_run(report, claim), report, claim),
        sha256=report.backupmeta_sha256,
        through=report.complete_through,
    )
    if backup_dir.storage.meta_cipher is not None:
        facts = _with_trust(facts, report, Trust.AUTHENTICATED)
    created = report.started_at + report.seconds
    return BackupSummary(
        backup_dir.name, BackupState.COMPLETE, "", claim, facts, created, is_brief=True
    )


def _brief_without_hmac(
    backup_dir: BackupDir, cached: BackupSummary | None
) -> BackupSummary | None:
    """Summarize a backup as `_read_brief` does without the key, with its `cached` adoption ID.

    That ID needs all metadata, so it is computed again only for the backups that are used.
    """
    if cached is None or not cached.facts.adoption_id:
        return None
    keyless = _without_key(backup_dir)
    brief = _read_brief(keyless, keyless.read_claim)
    if brief is None or brief.facts.sha256 != cached.facts.sha256:
        return None
    return replace(brief, facts=replace(brief.facts, adoption_id=cached.facts.adoption_id))


def _without_key(backup_dir: BackupDir) -> BackupDir:
    """Return a backup's directory in a view of its storage that has no key."""
    storage = WrappedStorage(backup_dir.storage)
    storage.meta_cipher = None
    return BackupDir(storage, backup_dir.name)


def _read_summary(
    backup_dir: BackupDir,
    meta_info: ObjectInfo | None,
    read_claim: Callable[[], bytes | None],
    *,
    tries_key: bool = True,
) -> BackupSummary:
    """Read a backup's metadata, and return its summary without its pin and tags."""
    storage, has_key = backup_dir.storage, backup_dir.storage.meta_cipher is not None
    state, remark, is_forged = BackupState.UNFINISHED, "", False
    meta: MetaTotals | None = None
    trust = Trust.UNAUTHENTICATED
    if meta_info is not None:
        try:
            found = _read_figures(backup_dir, meta_info.size)
            trust = backup_dir.trust() if has_key else trust
            meta, state = found, BackupState.COMPLETE
        except CorruptionError as e:
            state, remark, is_forged = BackupState.DAMAGED, str(e), isinstance(e, ForgedError)
        except EncryptedMetaError:
            if tries_key and backup_dir.is_marked():  # With another key, it is listed as without.
                public = backup_dir.without_key()
                return _read_summary(public, meta_info, read_claim, tries_key=False)
            state, remark = BackupState.ENCRYPTED, key_problem(has_key=has_key)
        except UsageError:
            meta_info = None  # it was deleted just now
    if meta is not None and meta_info is not None and meta.is_log:
        return _summarize_log(storage, backup_dir, meta, meta_info.modified)
    is_authenticated = trust is Trust.AUTHENTICATED
    run = _read_run(backup_dir, backup_dir.published_claim if is_authenticated else read_claim)
    claim, report, remark = run.claim, run.report, remark or run.remark
    # Beside a backup of br, a file of the report's name is somebody else's.
    report_damage = run.report_damage if meta and is_own(meta.head.br_version) else ""
    if is_authenticated and report is None:
        meta, state, is_forged = None, BackupState.DAMAGED, True
    elif meta and report and report.backupmeta_sha256 not in (b"", meta.sha256):
        # A flipped bit in the end timestamp could change which backup is the newest.
        meta, state = None, BackupState.DAMAGED
        remark = f"{backup_dir.where}: {META_NAME}: the file's SHA-256 does not match {REPORT_NAME}"
    if state is BackupState.DAMAGED and has_key and report and report.is_public:
        is_forged = True  # Its IV may have lost the mark, and nothing proves its public times.
    modified = meta_info.modified if meta_info is not None else 0.0
    created = report.started_at + report.seconds if report and report.started_at else modified
    facts = _own_facts(backup_dir, meta, run, trust) if meta else _facts_from_run(report, claim)
    if state is BackupState.UNFINISHED:
        remark = _why_unfinished(backup_dir, claim, report, remark)
    elif state is BackupState.COMPLETE:
        remark = remark or _completeness_remark(facts, report)
    running = None
    if state is BackupState.UNFINISHED and run.claimed is not None and claim is not None:
        facts = _with_stored_files(facts, backup_dir)
        if not (claim.is_parted or claim.is_deleted):
            running = is_running(storage, run.claimed, claim.cluster_id, claim.store_id)
    summary = BackupSummary(backup_dir.name, state, remark, claim, facts, created)
    return replace(summary, is_running=running, report_damage=report_damage, is_forged=is_forged)


class _Run(Struct):
    """What backup.lock and the report say, and how they are corrupt."""

    claimed: bytes | None = None
    claim: Claim | None = None
    report: Report | None = None
    remark: str = ""
    report_damage: str = ""


def _read_run(backup_dir: BackupDir, read_claim: Callable[[], bytes | None]) -> _Run:
    run = _Run()
    try:
        run.claimed = read_claim()
        run.claim = parse_claim(run.claimed)
    except CorruptionError as e:
        run.remark = str(e)
    try:
        run.report = backup_dir.read_report(figures_only=bool(run.claim and run.claim.mode))
        if run.report and run.report.is_salvaged and backup_dir.trust() is Trust.AUTHENTICATED:
            run.remark = run.report_damage = f"{FULL_REPORT_NAME} is missing or corrupt"
    except CorruptionError as e:
        run.remark = run.remark or str(e)
        run.report_damage = seen_from(e, backup_dir.where)
    return run


def _own_facts(backup_dir: BackupDir, meta: MetaTotals, run: _Run, trust: Trust) -> BackupFacts:
    """Return the facts of a complete backup. `trust` is what the key has shown, if there is one."""
    facts, cipher = _facts_from_meta(meta, run.report, run.claim), backup_dir.storage.meta_cipher
    if cipher is None:
        # The report saves a request for each backup.
        is_public = is_own(meta.head.br_version) and (
            run.report.is_public if run.report else backup_dir.is_marked()
        )
        trust = Trust.PUBLIC if is_public else trust
    elif trust is Trust.UNAUTHENTICATED:
        facts = replace(facts, adoption_id=adoption_id(backup_dir, meta.sha256))
    elif trust is Trust.AUTHENTICATED:
        facts = replace(facts, key_check=(backup_dir.key() or cipher).check_value)
    return _with_trust(facts, run.report, trust)


def _with_trust(facts: BackupFacts, report: Report | None, trust: Trust) -> BackupFacts:
    """Add the facts that only a backup with an HMAC has. Others could only pretend to have them."""
    if trust is Trust.UNAUTHENTICATED or report is None:
        return replace(facts, trust=trust)
    facts = replace(
        facts,
        trust=trust,
        series=report.series,
        series_peers=report.series_peers,
        key_since=report.key_since,
        has_holes=report.has_holes,
    )
    if trust is Trust.PUBLIC:
        window = None if report.series else ALL_KEYS.span
        return replace(facts, window=window, filter_rules=(), is_scope_hidden=bool(report.series))
    return replace(
        facts,
        published_as=report.name,
        adopted=report.adopted,
        has_unauthenticated_source=report.has_unauthenticated_source,
    )


def scope_of_run(report: Report, claim: Claim | None) -> BackupScope:
    """Return the scope that the summary of a backup will have once it is published."""
    claim = claim or Claim()
    rules = normalized_rules(report.filter) or claim.filter_rules
    return BackupScope(claim.window or _requested_range(report), join_rules(rules))


def _summarize_log(
    storage: Storage, backup_dir: BackupDir, meta: MetaTotals, created: float
) -> BackupSummary:
    """Summarize br's log backup. Its data files are not listed: there may be millions."""
    facts = BackupFacts(mode="log", cluster_id=meta.head.cluster_id or None, sha256=meta.sha256)
    remark = "br log backup; br restore point applies it to a full backup"
    marks = NO_MARKS
    try:
        truncated_to = read_base_truncation(backup_dir)
        restorable = read_log_range(storage, backup_dir, meta.start_ts, truncated_to)
        facts = replace(facts, start_ts=restorable.start_ts, end_ts=restorable.end_ts)
        marks = read_marks(storage, backup_dir)
    except CorruptionError as e:
        remark = str(e)
    return BackupSummary(backup_dir.name, BackupState.LOG, remark, None, facts, created, marks)


def _with_br_layout(backup_dir: BackupDir, summary: BackupSummary) -> BackupSummary:
    """Mark a backup in br's repository layout, or the root of such a repository."""
    storage, is_unfinished = backup_dir.storage, summary.state is BackupState.UNFINISHED
    if storage.is_br_snapshot(summary.name):
        remark = "br is writing or deleting this backup, or was interrupted"
    elif (
        is_unfinished
        and summary.claim in (None, Claim())
        and is_br_repository(storage, summary.name)
    ):
        remark = "a repository in br's layout; specify its own URL to use its backups"
    else:
        return summary
    if is_unfinished:  # Without a claim, it is no leftover for `prune`.
        summary = replace(summary, claim=None, remark=remark)
    return replace(summary, is_in_br_layout=True)


def _why_unfinished(
    backup_dir: BackupDir, claim: Claim | None, report: Report | None, remark: str
) -> str:
    """Return the note that `bkctl list` shows next to an unfinished backup, or "" for none.

    `claim` and `report` are the backup's backup.lock and report.json, or None. `remark` is a
    problem that the caller has already found in the backup, or is empty.
    """
    if claim is not None and claim.is_deleted:
        return "deletion of this backup was interrupted; run bkctl prune to finish it"
    if remark:
        return remark
    if claim is None:
        found = f"the directory has no {META_NAME} and no trace of a run; it may not be a backup"
        return found if report is None else ""
    return _per_store_remark(backup_dir) if claim.is_parted else ""


def _completeness_remark(facts: BackupFacts, report: Report | None) -> str:
    if facts.is_partial:
        return (
            "partial backup: rows may be missing or outdated"
            if report is not None and report.uncertain
            else "partial backup: keys are missing because the store was corrupt"
        )
    if not facts.is_lacking:
        return ""
    if report is None:
        return f"its {REPORT_NAME} is missing, so it is unknown whether the backup has all data"
    return "the backup may be missing keys or writes; 'latest' prefers other backups"


def _with_stored_files(facts: BackupFacts, backup_dir: BackupDir) -> BackupFacts:
    """Add the number and size of the SST files stored so far to an unfinished backup's `facts`."""
    sizes = [info.size for info in backup_dir.list_files() if info.name.endswith(".sst")]
    return replace(facts, files=len(sizes), size=sum(sizes))


def _per_store_remark(backup_dir: BackupDir) -> str:
    """Return the `bkctl list` note for an unfinished backup that is taken store by store.

    The note counts the stores backed up so far, and tells the user to run `bkctl seal`.
    """
    names = (info.name for info in backup_dir.list_files())
    count = sum(f"/{PARTS_FOLDER}/" in name and name.endswith(".state") for name in names)
    return f"per-store backups: {count}, not sealed yet (run bkctl seal to publish the backup)"


def _read_figures(backup_dir: BackupDir, size: int) -> MetaTotals:
    """Read a backup's file count and sizes from its backupmeta file of `size` bytes.

    Only one thread at a time reads a large file, to save memory.
    """
    with contextlib.nullcontext() if size < _LARGE_META else _reading_large:
        return MetaTotals(backup_dir)


def _facts_from_meta(meta: MetaTotals, report: Report | None, claim: Claim | None) -> BackupFacts:
    layout = detect_layout(meta.head)
    claim = claim or Claim()
    window = claim.window or meta.window or _requested_range(report)
    # A backup of several stores may happen to have files from only one of them.
    named = None if claim.is_of_several else meta.store_id
    facts = BackupFacts(
        mode="raw" if meta.head.is_raw_kv else "txn",
        start_ts=meta.start_ts,
        end_ts=meta.head.end_version,
        store_id=(report.store_id if report else 0) or claim.store_id or named,
        cluster_id=meta.head.cluster_id or None,
        window=window,
        files=meta.files,
        size=meta.size or meta.head.backup_size,
        total_kvs=meta.total_kvs,
        total_bytes=meta.total_bytes,
        cf=", ".join(sorted(meta.families)) or claim.cf,
        layout=layout,
        least_br=least_br(layout, has_bare_database=meta.has_bare_database),
        is_partial=meta.head.backup_result == PARTIAL_RESULT,
        sha256=meta.sha256,
        through=_recovery_point(report, meta),
        api_version=meta.head.api_version,
        br_tables=meta.tables,
    )
    return _with_report(facts, report, claim)


def _with_report(facts: BackupFacts, report: Report | None, claim: Claim) -> BackupFacts:
    """Add the facts of a published backup that backupmeta does not have."""
    base = (report.base if report else "") or claim.base
    confirmation = (report and report.confirmation) or Confirmation()
    return replace(
        facts,
        base=base if facts.start_ts else "",
        base_end_ts=report.base_end_ts if report else 0,
        base_sha256=report.base_sha256 if report else b"",
        is_merged=bool(claim.merged or (report and report.merged_from)),
        merged_sha256=report.merged_sha256 if report else b"",
        same_as=_other_names(report, claim),
        # The filter selects the tables of an export, and only the report has a checksum.
        filter_rules=normalized_rules(report.filter if report else ()) or claim.filter_rules,
        key_check=claim.key_check,
        sequences=report.store_sequences if report else (),
        stopped=bool(report and report.stopped),
        unknown=report.unknown if report else None,
        is_salvaged=bool(report and report.is_salvaged),
        later_commits=report.later_commits if report else "",
        confirmed=confirmation.share,
        confirmed_changes=confirmation.changes_share,
        difference=confirmation.difference,
        is_undecided=confirmation.is_undecided,
        ends_chain=confirmation.ends_chain,
        doubts_bases=confirmation.doubts_bases,
        has_backlog=confirmation.has_backlog,
        sample_failure=confirmation.sample_failure,
    )


def _requested_range(report: Report | None) -> KeyRange | None:
    """Return the key range that the run was asked to back up, or None if it is not recorded."""
    if report is None or not report.covered or report.filter:
        return None
    covered = [each.keys for each in report.covered]
    requested = KeySet.of([*covered, *(each.keys for each in report.uncovered)]).ranges
    return KeyRange(requested[0].start_key, requested[-1].end_key)


def _recovery_point(report: Report | None, meta: MetaTotals) -> int | None:
    if report is None:
        return 0 if is_own(meta.head.br_version) else None
    if report.complete_through is not None:
        return report.complete_through
    return 0 if report.uncovered else infer_recovery_point(report, meta.head.end_version)


def _facts_from_run(report: Report | None, claim: Claim | None) -> BackupFacts:
    claim = claim or Claim()
    run = report or claim
    facts = BackupFacts(
        mode=run.mode if run.mode in MODES else "",
        start_ts=run.start_ts,
        end_ts=run.end_ts,
        store_id=run.store_id or None,
        cluster_id=run.cluster_id or None,
        window=claim.window,
        cf=claim.cf,
        base=run.base or claim.base,
        same_as=_other_names(report, claim),
        filter_rules=claim.filter_rules,
        key_check=claim.key_check,
    )
    if report is None:
        return facts
    return replace(
        facts,
        files=report.files,
        size=report.size,
        total_kvs=report.total_kvs,
        total_bytes=report.total_bytes,
        base_end_ts=report.base_end_ts,
    )


def _other_names(report: Report | None, claim: Claim) -> tuple[str, ...]:
    """Return the other names by which incremental backups may refer to this backup.

    One is the name that the backup was created with. If the backup was made by merging a chain,
    another is the name of that chain's last backup.
    """
    names = [claim.merged, *(() if report is None else (report.name, *report.merged_from[-1:]))]
    return tuple(dict.fromkeys(name for name in names if name))


def summarize_unreadable(backup_dir: BackupDir, error: DeniedError | ReadError) -> BackupSummary:
    """Summarize a backup from those of its objects that can be read.

    Its creation time is the storage's time of a write to it, or 0 if that is unknown.
    """
    unusable = contextlib.suppress(DeniedError, ReadError, CorruptionError, UsageError)
    claim, report = None, None
    created = error.modified if isinstance(error, DeniedError | MissingTargetError) else 0.0
    with unusable:
        claim = parse_claim(backup_dir.read_claim())
    with unusable:
        report = backup_dir.read_report(figures_only=True)
    facts = _facts_from_run(report, claim)
    if isinstance(error, UnknownFormatError) and not facts.mode:
        mode = "txn" if error.end_ts else "log" if error.start_ts else ""
        start_ts, end_ts = (error.start_ts, error.end_ts or None) if mode else (None, None)
        facts = BackupFacts(mode, start_ts, end_ts, cluster_id=error.cluster_id or None)
    if not facts.mode:
        with unusable:
            facts = _facts_from_meta(MetaTotals(backup_dir), None, None)
    if not created:
        with unusable:
            # A listing needs no encryption key. The names of SST files sort before this one.
            start = backup_dir.object_name("backup")
            listed = backup_dir.storage.list(backup_dir.object_name(""), after=start)
            created = max((info.modified for info in islice(listed, 100)), default=0.0)
    return BackupSummary(
        backup_dir.name,
        BackupState.UNREADABLE,
        str(error),
        claim,
        facts,
        created,
        is_failing=isinstance(error, ReadError),
        has_unknown_format=isinstance(error, UnknownFormatError),
        is_in_br_layout=backup_dir.storage.is_br_snapshot(backup_dir.name),
    )
