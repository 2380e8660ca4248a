"""The summary of one directory of a repository: which backup it holds, or why it is not usable."""

from __future__ import annotations

from enum import StrEnum

from msgspec import Struct

from bkctl.codec.tso import compose, physical_ms
from bkctl.repository.backup_dir.pins_tags import NO_MARKS, Marks
from bkctl.repository.backup_dir.report import MODES, KeyRange, StoreSequence
from bkctl.repository.backup_dir.report_unknown import Unknown
from bkctl.repository.backup_dir.table_scope import TableScope
from bkctl.repository.backupmeta.authenticated_meta import Trust
from bkctl.repository.catalog import cache
from bkctl.repository.catalog.checks import FindingKind, OpenFinding, backup_subject
from bkctl.repository.catalog.entries.claim import Claim, StoreSite, join_rules
from bkctl.repository.catalog.entries.scope import HIDDEN, BackupScope
from bkctl.store.datadir.store_ident import API_V1, API_V1TTL

MAX_CLOCK_SKEW = 3600
"""The seconds by which the clocks of two machines may differ."""

_USUAL_TEXTS = 256


class BackupState(StrEnum):
    """The state of a backup directory; only a complete backup can be used."""

    COMPLETE = "complete"
    UNFINISHED = "unfinished"
    DAMAGED = "damaged"
    ENCRYPTED = "encrypted"
    """br encrypted its metadata, and the key is missing or wrong."""
    UNREADABLE = "unreadable"
    """The storage denies reading it or cannot be reached, or its format is unknown."""
    LOG = "log"
    """br's log backup, which belongs to no chain."""


class BackupFacts(Struct, frozen=True):
    """The known properties of a backup's contents; timestamps are TSOs and sizes are bytes.

    - `mode`: `txn`, `raw`, or empty if unknown.
    - `store_id`, `cluster_id`: None if unknown or not unique, as in a backup of many stores.
    - `window`: the range of raw user keys that the backup was limited to.
    - `cf`: the column family of RawKV data.
    - `layout`: determines which br command can restore the backup; empty without metadata.
      See `bkctl.repository.backupmeta.br_compat`.
    - `least_br`: the oldest br version that can read the backup, or empty if all can.
    - `is_partial`: keys are missing because the store was corrupt. Such a backup is never the
      base of an incremental backup, and is used only if specified by name.
    - `base`, `base_end_ts`, `base_sha256`: the name, end timestamp and backupmeta hash of the
      backup that an incremental backup depends on. Only a backup merged from that base can
      replace it. Backups with explicit timestamps, or from earlier releases, may record none.
    - `merged_sha256`: the backupmeta hash of the backup that this one was merged from.
    - `same_as`: the other names under which this backup can serve as a base.
    - `through`: the TSO up to which a restore has every acknowledged write. It is 0 if data is
      missing, and None if nothing suggests that it is earlier than `end_ts`.
    - `filter_rules`: the rules of the backup's `--filter`.
    - `key_check`: a fingerprint of the encryption key.
    - `br_tables`: the databases and tables of a backup taken by br.
    - `sequences`: the stores' RocksDB sequence numbers at the time of the backup.
    - `stopped`, `unknown`, `is_salvaged`, `later_commits`: as in the report.
    - `confirmed` to `sample_failure`: the result of the comparison with TiKV.
    - `trust`: whether these facts are authenticated, or only from the backup's public files.
    - `adoption_id`: for a backup without an HMAC that was read with a key, the ID that adopts it.
    - `published_as`: the name under which an authenticated backup was published.
    - `is_scope_hidden`: only the key shows `window` and `filter_rules`; `series` stands for them.
    - `adopted` and the fields after it: as in the report.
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
    filter_rules: tuple[str, ...] = ()
    key_check: str = ""
    api_version: int | None = None
    br_tables: TableScope | None = None
    sequences: tuple[StoreSequence, ...] = ()
    stopped: bool = False
    unknown: Unknown | None = None
    is_salvaged: bool = False
    later_commits: str = ""
    confirmed: float = 0.0
    confirmed_changes: float | None = None
    difference: str = ""
    is_undecided: bool = False
    ends_chain: bool = False
    doubts_bases: bool = False
    has_backlog: bool | None = None
    sample_failure: str = ""
    trust: Trust = Trust.UNAUTHENTICATED
    adoption_id: str = ""
    published_as: str = ""
    is_scope_hidden: bool = False
    adopted: tuple[str, ...] = ()
    series: str = ""
    series_peers: tuple[str, ...] = ()
    key_since: int = 0
    has_unauthenticated_source: bool = False
    has_holes: bool = False

    @property
    def tables(self) -> str:
        """The table filter as one string, which is empty without a filter."""
        return HIDDEN + self.series if self.is_scope_hidden else join_rules(self.filter_rules)

    @property
    def short_hash(self) -> str:
        """The start of backupmeta's hash, as `series_peers` has it."""
        return self.sha256[:8].hex()

    @property
    def scope(self) -> BackupScope:
        """Which of the cluster's data the backup was meant to contain."""
        return BackupScope(self.window, self.tables, self.br_tables)

    @property
    def lists_folder(self) -> str:
        """The cache directory with the key lists of this backup's series."""
        ids = self.cluster_id or 0, self.store_id or 0
        return cache.lists_folder(*ids, self.window, self.tables, self.key_check, self.series)

    @property
    def has_plain_pairs(self) -> bool:
        """Whether the backup holds RawKV data without timestamps (API V1 or V1TTL).

        Changes to such data can be found only by comparing it with the base backup.
        """
        return self.mode == "raw" and self.api_version in (API_V1, API_V1TTL)

    @property
    def is_lacking(self) -> bool:
        """Whether the backup may be missing some of the data that it was asked to back up."""
        return self.through == 0

    @property
    def reach(self) -> int:
        """The TSO that the backup's data is current to: normally its end timestamp.

        It is earlier if the backup is known to have all writes only up to an earlier TSO.
        """
        return min(self.end_ts or 0, self.through or self.end_ts or 0)

    @property
    def kind(self) -> str:
        """The backup type: `full`, `incr`, `raw` or `log`, or empty if unknown."""
        if self.mode in MODES and self.start_ts:
            return "incr"
        return "full" if self.mode == "txn" else self.mode


class BackupSummary(Struct, frozen=True):
    """The state and the metadata of one backup directory in a repository listing.

    - `remark`: why the backup is corrupt or otherwise unusual; normally empty.
    - `claim`: the contents of backup.lock, which records who started the backup, or None.
    - `facts`: the backup's time range, size, base backup and other properties.
    - `created`: the creation time in Unix seconds, or 0 if unknown.
    - `marks`: the backup's pin and tags.
    - `is_running`: whether an unfinished backup is still being written; None if unknown.
    - `findings`: what checks have found in the backup, and no later check has cleared.
    - `former_subjects`: the IDs under which some of them were recorded before a rename.
    - `fingerprint`: the key of the backup's cache entries, or empty if it is not cached.
    - `gap`: the keys that its chain has left out, if `RestoreChecks` has found any.
    - `is_failing`: whether it is unreadable because of an I/O error, and not by a refusal.
    - `has_unknown_format`: whether it fails only because this release does not know its format.
    - `is_in_br_layout`: whether it is a backup of `br backup --storage-layout repo`, or the root of
      such a repository. Only br deletes these.
    - `is_brief`: whether backupmeta was not read, so that it may be corrupt, and `layout`,
      `least_br` and `api_version` are unknown.
    - `report_damage`: how the report of a complete backup is corrupt, or "".
    - `is_clone`: whether it is of a clone of the cluster that owns the repository.
    - `is_forged`: whether the key shows that its metadata is not what was published or adopted.
    - `is_unadopted`: whether it has no HMAC, and is therefore used only by name; see `adoption`.
    """

    name: str
    state: BackupState
    remark: str
    claim: Claim | None
    facts: BackupFacts
    created: float
    marks: Marks = NO_MARKS
    is_running: bool | None = None
    findings: tuple[OpenFinding, ...] = ()
    former_subjects: tuple[str, ...] = ()
    fingerprint: bytes = b""
    gap: str = ""
    is_failing: bool = False
    has_unknown_format: bool = False
    is_in_br_layout: bool = False
    is_brief: bool = False
    report_damage: str = ""
    is_clone: bool = False
    is_forged: bool = False
    is_unadopted: bool = False

    @property
    def sites(self) -> tuple[StoreSite, ...]:
        """Where the stores were, if that is recorded."""
        return self.claim.sites if self.claim else ()

    @property
    def subject(self) -> str:
        """The ID under which this backup's verification results are stored in the repository."""
        return backup_subject(self.name, self.facts.sha256)

    @property
    def damage(self) -> str:
        """The known corruption of this backup's own files, or ""."""
        if self.state is BackupState.DAMAGED:
            return self.remark or "it cannot be read"
        if self.is_unadopted and self.is_forged:
            return self.remark
        recorded = (each.message for each in self.findings if each.kind is FindingKind.FILES)
        return next(recorded, self.report_damage)

    @property
    def has_corrupt_metadata(self) -> bool:
        """Whether backupmeta or the report is corrupt, so that `latest` prefers other backups."""
        return self.state is BackupState.DAMAGED or bool(self.report_damage)

    @property
    def difference(self) -> str:
        """What a check has found wrong with the data that this backup restores, or ""."""
        recorded = (each.message for each in self.findings if each.is_difference)
        return self.facts.difference or next(recorded, "")

    @property
    def clock_warnings(self) -> tuple[str, ...]:
        """A warning, if a slow clock has left the stores' last commits out of this backup."""
        note = self.facts.later_commits
        return (f"backup {self.name} was taken with this warning: {note}",) if note else ()

    @property
    def is_complete(self) -> bool:
        """Whether the backup is finished and its metadata is valid."""
        return self.state is BackupState.COMPLETE

    @property
    def shown_state(self) -> str:
        """The state to display, which distinguishes a partial backup from a complete one."""
        return "partial" if self.is_complete and self.facts.is_partial else self.state.value

    @property
    def is_whole(self) -> bool:
        """Whether the backup is complete, is not partial, and needs no adoption."""
        return self.is_complete and not (self.facts.is_partial or self.is_unadopted)

    @property
    def as_of(self) -> int:
        """The backup's end timestamp (a TSO), corrected for sorting backups by age.

        A backup can be taken with an end timestamp that lies in the future. For such a backup, the
        creation time is returned as a TSO instead.
        """
        end_ts = self.facts.end_ts or 0
        if not 0 < self.created * 1000 < physical_ms(end_ts):
            return end_ts
        return max(self.facts.reach, compose(int(self.created * 1000)))

    def is_in_future(self, now: float) -> bool:
        """Return whether the backup was taken after the Unix time `now`, so a clock is wrong."""
        return physical_ms(self.as_of) / 1000 > now + MAX_CLOCK_SKEW

    def is_of(self, store_id: int) -> bool:
        """Return whether this is a single-store backup of `store_id`."""
        return self.facts.store_id == store_id

    @property
    def weight(self) -> int:
        """The number of bytes by which this summary's text fields exceed their usual total size.

        A repository listing adds up these numbers to limit its memory use.
        """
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
            *facts.filter_rules,
            facts.key_check,
            facts.difference,
            facts.later_commits,
            facts.sample_failure,
            *facts.same_as,
        )
        windows = {window for window in (claim.window, facts.window) if window is not None}
        keys = sum(len(window.start_key) + len(window.end_key) for window in windows)
        pointers = 8 * len(facts.filter_rules)
        return max(0, sum(map(len, texts)) + keys + pointers - _USUAL_TEXTS)

    @property
    def key_check(self) -> str:
        """The fingerprint of the backup's key, or "" if it names none."""
        return self.facts.key_check or (self.claim.key_check if self.claim else "")

    @property
    def claimed_by(self) -> str:
        """A description of the run that started the backup: `host HOST, pid PID, since TIME`.

        Unknown details are left out.
        """
        claim = self.claim or Claim()
        parts = (
            claim.host and f"host {claim.host}",
            claim.pid and f"pid {claim.pid}",
            claim.started_at and f"since {claim.started_at}",
        )
        return ", ".join(part for part in parts if part)


def damaged(name: str, remark: str) -> BackupSummary:
    """Return a summary that marks the backup `name` as corrupt, with `remark` as the reason."""
    return BackupSummary(name, BackupState.DAMAGED, remark, None, BackupFacts(), 0.0)
