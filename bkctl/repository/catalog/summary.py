"""One folder of a repository in a few figures: what backup it holds, or why it holds none.

What is known comes from three objects, each of which may be missing:

    backupmeta     makes it a backup; the files, the window of timestamps, the cluster
    report.json    the same from the run itself, and the store; also of runs that failed; without
                   it, nobody can tell what a backup of bkctl's may lack
    backup.lock    who began the run, when, and with what settings; without it, the report tells
                   which keys were asked for

A backup may be marked, too, in `tags.json`.
"""

from __future__ import annotations

import contextlib
import hashlib
import threading
from enum import Enum
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from bkctl.codec.json_struct import decode
from bkctl.codec.json_text import loads
from bkctl.codec.tso import compose, physical_ms
from bkctl.errors import CorruptionError, UsageError
from bkctl.mvcc.format.keys import MAX_TS
from bkctl.repository.backup_dir.directory import DELETED_FIELD, BackupDir
from bkctl.repository.backup_dir.pins_tags import NO_MARKS, UNREADABLE, Marks, read_marks
from bkctl.repository.backup_dir.recovery_point import told_through
from bkctl.repository.backup_dir.report import MODES, KeyRange, Report, StoreSequence
from bkctl.repository.backup_dir.table_scope import TableScope
from bkctl.repository.backupmeta.encrypted_meta import EncryptedMetaError, key_problem
from bkctl.repository.backupmeta.key_set import KeySet
from bkctl.repository.backupmeta.names import (
    KEY_CHECK_SETTING,
    META_NAME,
    PART_SETTING,
    PARTS_FOLDER,
    REPORT_NAME,
)
from bkctl.repository.catalog.log_backup import read_log_range
from bkctl.repository.catalog.meta_totals import MetaFigures, read_figures
from bkctl.repository.catalog.scope import BackupScope
from bkctl.repository.locking.liveness import is_running
from bkctl.storage.base import Storage
from bkctl.store.datadir.store_ident import API_V1, API_V1TTL

_LARGE_META = 1 << 20
_reading_large = threading.Lock()
# Keys in hexadecimal are the longest texts that a claim has: TiKV's have 8 KiB at most.
_MAX_TEXT = 32 << 10
_USUAL_TEXTS = 256


class BackupState(str, Enum):
    """Whether a folder holds a backup: only a complete one can be used."""

    COMPLETE = "complete"
    UNFINISHED = "unfinished"
    DAMAGED = "damaged"
    ENCRYPTED = "encrypted"
    """br encrypted its metadata, and the key is missing or wrong."""
    LOG = "log"
    """br's log backup, which belongs to no chain."""


class Claim(Struct, frozen=True):
    """What backup.lock says: who took the backup's name, when, and what for.

    `window` is the raw user keys the run was limited to. Fields that it lacks are empty, 0 or None.
    `is_deleted` tells that the folder is being, or was not wholly, deleted, `is_of_several` that
    the backup is of several stores, `is_parted` that its parts are taken on several machines.
    `base` is the backup that it goes on from, `merged` the last one that it is merged from.
    `tables` are the filters of its tables, `key_check` tells its encryption key from others.
    """

    host: str = ""
    pid: int = 0
    started_at: str = ""
    mode: str = ""
    start_ts: int | None = None
    end_ts: int | None = None
    store_id: int = 0
    cluster_id: int = 0
    window: KeyRange | None = None
    cf: str = ""
    is_deleted: bool = False
    is_of_several: bool = False
    is_parted: bool = False
    base: str = ""
    merged: str = ""
    tables: str = ""
    key_check: str = ""


class BackupFacts(Struct, frozen=True):
    """What is known of a backup's content; timestamps are TSOs, sizes bytes.

    `mode` is txn, raw or, if unknown, empty. Ids are None where they are unknown or, as the store
    of a whole cluster's backup, not one. `window` is the raw user keys the backup was limited to,
    `cf` the column family of raw ones. `layout` is one of `bkctl.repository.backupmeta.br_compat`,
    empty where there is no description; `least_br` is the oldest version of br that reads it, if
    not all do. One that `is_partial` lacks keys that its store had lost: nothing builds on it, and
    it is taken only where it is named.

    An incremental backup builds on the one that it names as its `base`, which ended at
    `base_end_ts` and whose description had `base_sha256`, and on no other, except one merged from
    that: `same_as` are the other names that a backup may have as a base, `merged_sha256` is of the
    one that it was merged from. By hand, or of earlier releases, some name none.

    `through` is the TSO up to which what is restored from it has all that the cluster acknowledged:
    0 where it lacks any, None where nothing is known to speak against its end. `tables` are the
    filters that it was limited by, `key_check` tells the key that it is encrypted with from others.
    `br_tables` are the tables of a backup that br took, `sequences` the state of the stores.
    """

    mode: str = ""
    start_ts: int | None = None
    end_ts: int | None = None
    store_id: int | None = None
    cluster_id: int | None = None
    window: KeyRange | None = None
    files: int = 0
    size: int = 0
    total_kvs: int = 0
    total_bytes: int = 0
    cf: str = ""
    layout: str = ""
    least_br: str = ""
    is_partial: bool = False
    base: str = ""
    base_end_ts: int = 0
    base_sha256: bytes = b""
    sha256: bytes = b""
    is_merged: bool = False
    merged_sha256: bytes = b""
    same_as: tuple[str, ...] = ()
    through: int | None = None
    tables: str = ""
    key_check: str = ""
    api_version: int | None = None
    br_tables: TableScope | None = None
    sequences: tuple[StoreSequence, ...] = ()

    @property
    def scope(self) -> BackupScope:
        """Which of the cluster's data the backup was meant to contain."""
        return BackupScope(self.window, self.tables, self.br_tables)

    @property
    def has_plain_pairs(self) -> bool:
        """Whether it is of raw pairs without timestamps, which are compared with a base's."""
        return self.mode == "raw" and self.api_version in (API_V1, API_V1TTL)

    @property
    def is_lacking(self) -> bool:
        """Whether it is known not to have all that it was asked for."""
        return self.through == 0

    @property
    def reach(self) -> int:
        """The time that it tells of: its end, or what it is complete through if that is less."""
        return min(self.end_ts or 0, self.through or self.end_ts or 0)

    @property
    def kind(self) -> str:
        """`full`, `incr`, `raw` or `log`; empty where nothing tells."""
        if self.mode in MODES and self.start_ts:
            return "incr"
        return "full" if self.mode == "txn" else self.mode


class BackupSummary(Struct, frozen=True):
    """A folder of a repository; `created` is in unix seconds, 0 if unknown.

    `remark` says why a backup is damaged, or what else is odd about it; mostly it is empty.
    `is_running` is whether a run still writes an unfinished one, None where nothing tells.
    """

    name: str
    state: BackupState
    remark: str
    claim: Claim | None
    facts: BackupFacts
    created: float
    marks: Marks = NO_MARKS
    is_running: bool | None = None

    @property
    def is_complete(self) -> bool:
        """Whether this is a backup, whole as far as its description tells."""
        return self.state is BackupState.COMPLETE

    @property
    def is_whole(self) -> bool:
        """Whether it is complete, and not partial for damage of its store."""
        return self.is_complete and not self.facts.is_partial

    @property
    def as_of(self) -> int:
        """The latest time that it can tell of: its end, unless it was made before that came.

        It orders backups of one `reach`, between which keys may have gone without a commit.
        """
        end_ts = self.facts.end_ts or 0
        if not 0 < self.created * 1000 < physical_ms(end_ts):
            return end_ts
        return max(self.facts.reach, compose(int(self.created * 1000)))

    def is_of(self, store_id: int) -> bool:
        """Whether it is a backup of that store, and of no other beside it."""
        return self.facts.store_id == store_id

    @property
    def weight(self) -> int:
        """How many bytes its texts take beyond what those of a backup mostly do."""
        claim, facts = self.claim or Claim(), self.facts
        texts = (
            *self.marks.tags,
            self.remark,
            claim.host,
            claim.started_at,
            claim.mode,
            claim.cf,
            facts.cf,
            facts.base,
            facts.tables,
            facts.key_check,
            *facts.same_as,
        )
        windows = {window for window in (claim.window, facts.window) if window is not None}
        keys = sum(len(window.start_key) + len(window.end_key) for window in windows)
        return max(0, sum(map(len, texts)) + keys - _USUAL_TEXTS)

    @property
    def claimed_by(self) -> str:
        """Who began it: `host HOST, pid PID, since TIME`, as far as that is known."""
        claim = self.claim or Claim()
        parts = (
            claim.host and f"host {claim.host}",
            claim.pid and f"pid {claim.pid}",
            claim.started_at and f"since {claim.started_at}",
        )
        return ", ".join(part for part in parts if part)


def damaged(name: str, remark: str) -> BackupSummary:
    """The summary of a folder of which nothing can be read."""
    return BackupSummary(name, BackupState.DAMAGED, remark, None, BackupFacts(), 0.0)


def summarize(storage: Storage, backup_dir: BackupDir) -> BackupSummary:
    """Read a folder's descriptions; damage is told in the summary, not raised.

    Raises StorageError where the storage fails.
    """
    meta_info = storage.stat(backup_dir.object_name(META_NAME))
    state, remark = BackupState.UNFINISHED, ""
    meta: MetaFigures | None = None
    if meta_info is not None:
        try:
            meta, state = _read_figures(backup_dir, meta_info.size), BackupState.COMPLETE
        except CorruptionError as e:
            state, remark = BackupState.DAMAGED, str(e)
        except EncryptedMetaError:
            state = BackupState.ENCRYPTED
            remark = key_problem(has_key=storage.meta_cipher is not None)
        except UsageError:
            meta_info = None  # it was deleted just now
    if meta is not None and meta_info is not None and meta.is_log:
        return _summarize_log(storage, backup_dir, meta, meta_info.modified)
    claimed: bytes | None = None
    claim: Claim | None = None
    report: Report | None = None
    try:
        claim = parse_claim(claimed := backup_dir.read_claim())
        report = backup_dir.read_report(figures_only=bool(claim and claim.mode))
    except CorruptionError as e:
        remark = remark or str(e)
    if meta and report and report.backupmeta_sha256 not in (b"", meta.sha256):
        # A flipped bit in its end would make another backup the newest.
        meta, state = None, BackupState.DAMAGED
        remark = f"{backup_dir.where}: {META_NAME}: its SHA-256 is not the one in {REPORT_NAME}"
    modified = meta_info.modified if meta_info is not None else 0.0
    created = report.started_at + report.seconds if report and report.started_at else modified
    facts = _facts_of_meta(meta, report, claim) if meta else _facts_of_run(report, claim)
    if state is BackupState.UNFINISHED:
        remark = _why_unfinished(backup_dir, claim, report, remark)
    elif state is BackupState.COMPLETE:
        remark = remark or _odd_about(facts, report)
    marks = NO_MARKS
    if meta_info is not None:
        try:
            marks = read_marks(storage, backup_dir)
        except CorruptionError as e:
            marks, remark = UNREADABLE, remark or str(e)
    running = None
    if state is BackupState.UNFINISHED and claimed is not None and claim is not None:
        facts = _with_stored(facts, backup_dir)
        if not (claim.is_parted or claim.is_deleted):
            running = is_running(storage, claimed, claim.cluster_id, claim.store_id)
    return BackupSummary(backup_dir.name, state, remark, claim, facts, created, marks, running)


def _summarize_log(
    storage: Storage, backup_dir: BackupDir, meta: MetaFigures, created: float
) -> BackupSummary:
    """Summarize br's log backup. Its data files are not listed: there may be millions."""
    facts = BackupFacts(mode="log", cluster_id=meta.cluster_id or None, sha256=meta.sha256)
    remark = "br log backup; br restore point applies it to a full backup"
    marks = NO_MARKS
    try:
        restorable = read_log_range(storage, backup_dir, meta.start_version)
        facts = replace(facts, start_ts=restorable.start_ts, end_ts=restorable.end_ts)
        marks = read_marks(storage, backup_dir)
    except CorruptionError as e:
        remark = str(e)
    return BackupSummary(backup_dir.name, BackupState.LOG, remark, None, facts, created, marks)


def _why_unfinished(
    backup_dir: BackupDir, claim: Claim | None, report: Report | None, remark: str
) -> str:
    """What there is to say of a folder without a backupmeta; `remark` is what was found before."""
    if claim is not None and claim.is_deleted:
        return "its deletion was cut off; bkctl prune finishes it"
    if remark:
        return remark
    if claim is None:
        found = f"it has no {META_NAME} and no trace of a run; perhaps no backup at all"
        return found if report is None else ""
    return _parts_remark(backup_dir) if claim.is_parted else ""


def _odd_about(facts: BackupFacts, report: Report | None) -> str:
    if facts.is_partial:
        return "partial: keys are missing, as its store was damaged"
    if not facts.is_lacking:
        return ""
    if report is None:
        return f"its {REPORT_NAME} is missing: nobody can tell whether it has all"
    return "it may lack keys or writes; latest is another one, if there is any"


def _with_stored(facts: BackupFacts, backup_dir: BackupDir) -> BackupFacts:
    """The facts of a run that is not finished, with the files that are there."""
    sizes = [info.size for info in backup_dir.list_files() if info.name.endswith(".sst")]
    return replace(facts, files=len(sizes), size=sum(sizes))


def _parts_remark(backup_dir: BackupDir) -> str:
    """Of how many stores there are parts, for a backup that is not sealed."""
    names = (info.name for info in backup_dir.list_files())
    count = sum(f"/{PARTS_FOLDER}/" in name and name.endswith(".state") for name in names)
    return f"parts: {count}, not sealed yet (bkctl seal)"


def _read_figures(backup_dir: BackupDir, size: int) -> MetaFigures:
    """Read a backup's figures; of large ones one at a time, as each of them takes memory."""
    with contextlib.nullcontext() if size < _LARGE_META else _reading_large:
        return read_figures(backup_dir)


class _Begun(Struct, frozen=True):
    settings: dict[str, Any]


def settings_in(claim: bytes) -> dict[str, Any]:
    """The settings that a run wrote down in backup.lock; empty where there are none of use."""
    try:
        return decode(claim, _Begun).settings
    except ValueError:
        return {}


def parse_claim(data: bytes | None) -> Claim | None:
    """Read backup.lock; None where there is none, an empty claim where it says nothing of use."""
    if data is None:
        return None
    try:
        fields = loads(data)
    except ValueError:
        return Claim()
    if not isinstance(fields, dict):
        return Claim()
    settings = fields.get("settings")
    settings = settings if isinstance(settings, dict) else {}
    try:
        window = KeyRange(
            bytes.fromhex(_text(settings, "start_key")), bytes.fromhex(_text(settings, "end_key"))
        )
    except ValueError:
        window = None
    return Claim(
        host=_text(fields, "host"),
        pid=_count(fields, "pid") or 0,
        started_at=_text(fields, "started_at"),
        mode=_text(settings, "mode"),
        start_ts=_count(settings, "start_ts"),
        end_ts=_count(settings, "end_ts"),
        store_id=_count(settings, "store_id") or 0,
        cluster_id=_count(settings, "cluster_id") or 0,
        window=window if "start_key" in settings else None,
        cf=_text(settings, "cf"),
        is_deleted=DELETED_FIELD in fields,
        is_of_several=settings.get("store_id") == 0 and bool(_count(settings, "cluster_id")),
        is_parted=settings.get(PART_SETTING) is True,
        base=_text(settings, "base"),
        merged=_text(settings, "merged_from"),
        tables=_joined(settings.get("filter")),
        key_check=_text(settings, KEY_CHECK_SETTING),
    )


def _joined(texts: object) -> str:
    """A list of texts as one, that differs where the lists do; empty for what is none."""
    if not isinstance(texts, list) or not texts:
        return ""
    text = " ".join(map(repr, texts))
    return text if len(text) <= _MAX_TEXT else hashlib.sha256(text.encode()).hexdigest()


def _text(fields: dict[str, object], name: str) -> str:
    """A text, or the last one of a list; empty where there is none of use."""
    value = fields.get(name, "")
    if isinstance(value, list) and value:
        value = value[-1]
    is_fit = isinstance(value, str) and len(value) <= _MAX_TEXT and value.isprintable()
    return str(value) if is_fit else ""


def _count(fields: dict[str, object], name: str) -> int | None:
    value = fields.get(name)
    if isinstance(value, int) and not isinstance(value, bool) and 0 <= value <= MAX_TS:
        return value
    return None


def _facts_of_meta(meta: MetaFigures, report: Report | None, claim: Claim | None) -> BackupFacts:
    totals = meta.totals
    claim = claim or Claim()
    window = claim.window or meta.window or _asked_for(report)
    # All that several stores had may have come from one of them.
    named = None if claim.is_of_several else meta.store_id
    base = (report.base if report else "") or claim.base
    return BackupFacts(
        mode="raw" if meta.is_raw_kv else "txn",
        start_ts=meta.start_version,
        end_ts=meta.end_version,
        store_id=(report.store_id if report else 0) or claim.store_id or named,
        cluster_id=meta.cluster_id or None,
        window=window,
        files=totals.files,
        size=totals.size or meta.backup_size,
        total_kvs=totals.total_kvs,
        total_bytes=totals.total_bytes,
        cf=", ".join(meta.families) or claim.cf,
        layout=meta.layout,
        least_br=meta.least_br,
        is_partial=meta.is_partial,
        base=base if meta.start_version else "",
        base_end_ts=report.base_end_ts if report else 0,
        base_sha256=report.base_sha256 if report else b"",
        sha256=meta.sha256,
        is_merged=bool(claim.merged or (report and report.merged_from)),
        merged_sha256=report.merged_sha256 if report else b"",
        same_as=_other_names(report, claim),
        through=_through(report, meta),
        tables=claim.tables,
        key_check=claim.key_check,
        api_version=meta.api_version,
        br_tables=meta.tables,
        sequences=report.store_sequences if report else (),
    )


def _asked_for(report: Report | None) -> KeyRange | None:
    """From where to where a run was to back up, by what it did and did not; None if none tells."""
    if report is None or not report.covered:
        return None
    covered = [each.keys for each in report.covered]
    asked = KeySet.of([*covered, *(each.keys for each in report.uncovered)]).ranges
    return KeyRange(asked[0].start_key, asked[-1].end_key)


def _through(report: Report | None, meta: MetaFigures) -> int | None:
    if report is None:
        return 0 if meta.is_own else None
    if report.complete_through is not None:
        return report.complete_through
    return 0 if report.uncovered else told_through(report, meta.end_version)


def _facts_of_run(report: Report | None, claim: Claim | None) -> BackupFacts:
    claim = claim or Claim()
    if report is None:
        return BackupFacts(
            mode=claim.mode if claim.mode in MODES else "",
            start_ts=claim.start_ts,
            end_ts=claim.end_ts,
            store_id=claim.store_id or None,
            cluster_id=claim.cluster_id or None,
            window=claim.window,
            cf=claim.cf,
            base=claim.base,
            same_as=_other_names(report, claim),
        )
    return BackupFacts(
        mode=report.mode,
        start_ts=report.start_ts,
        end_ts=report.end_ts,
        store_id=report.store_id or None,
        cluster_id=report.cluster_id or None,
        window=claim.window,
        files=report.files,
        size=report.size,
        total_kvs=report.total_kvs,
        total_bytes=report.total_bytes,
        cf=claim.cf,
        base=report.base or claim.base,
        base_end_ts=report.base_end_ts,
        same_as=_other_names(report, claim),
    )


def _other_names(report: Report | None, claim: Claim) -> tuple[str, ...]:
    """What it was called when it was taken, as folders are renamed, and what it stands for."""
    names = [claim.merged, *(() if report is None else (report.name, *report.merged_from[-1:]))]
    return tuple(dict.fromkeys(name for name in names if name))
