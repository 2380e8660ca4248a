"""Load the backup chain to merge, and check that the result can be a complete full backup.

bkctl must have taken every backup of the chain, their metadata must be valid, and the chain must
have no gaps.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING

from msgspec import Struct

from bkctl.backup.publish.br_schemas import is_for_tables
from bkctl.errors import Advice, CorruptionError, UsageError
from bkctl.keys import ALL_KEYS, NO_KEYS, KeyRange, KeySet
from bkctl.maintain.fetch.download import plan_parts
from bkctl.maintain.merge.plan import LayeredFile, plan_ranges
from bkctl.regions.keyspace import Keyspace
from bkctl.regions.plan import BackupRange
from bkctl.regions.region_map import SkippedRegion
from bkctl.remote.topology.backup_hosts import chain_samples
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.encryption import check_key
from bkctl.repository.backup_dir.recovery_point import NOT_COMPLETE, RecoveryPoints
from bkctl.repository.backup_dir.report import Report, StoreLineage
from bkctl.repository.backupmeta.covered_keys import ContentDigest, CoveredKeys
from bkctl.repository.backupmeta.meta import BackupMeta
from bkctl.repository.catalog.chain_coverage import ChainCoverage
from bkctl.repository.catalog.entries.file_stats import file_column_family
from bkctl.repository.catalog.entries.summary import BackupSummary
from bkctl.repository.catalog.listing import read_catalog
from bkctl.repository.catalog.loaded_chain import LoadedBackup
from bkctl.repository.read.backup_reader import BackupSnapshot, pairs_of_chain
from bkctl.repository.read.chain_excerpt import Excerpts
from bkctl.repository.read.gate import ReadGate
from bkctl.source.planning_steps import UNCHANGED
from bkctl.storage.base import Storage, UnreadableFileError
from bkctl.storage.url import StorageSpec
from bkctl.store.datadir.store_ident import has_plain_keys
from bkctl.tidb.schema.meta_reader import SchemaReader
from bkctl.user_data import unmarked
from bkctl.verdict.decision import Verdict
from bkctl.verdict.kinds import Flag, Level
from bkctl.verdict.notice import Message, Notice
from bkctl.verify.files.chain import load_checked_chain
from bkctl.verify.files.file import DEFAULT, WRITE, Finding

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher

_OWN_WRITER = "bkctl "


class MergeChain(Struct, frozen=True):
    """A backup chain that has been loaded and planned for merging into one full backup.

    - `backups`: the backups, oldest first.
    - `excerpts`: finds the files of each job.
    - `ranges`: the key ranges to merge; empty if `findings` reports corruption.
    - `gaps`: the key ranges that one backup left out and no later backup covered.
    - `skipped`: the Regions that one backup left out and no later backup covered.
    - `complete_keys`: the keys that the chain can restore.
    - `holes`: messages about the keys that the chain cannot restore.
    - `has_schemas`: the chain contains all of TiDB's meta keys, which hold the table schemas.
    - `through`: for the restorable keys, the timestamps up to which the chain has every write.
    - `lineages`: what the newest backup recorded about the state of each store that it read.
    - `stopped`: the newest backup has the last writes of stopped stores.
    - `excluded`: the keys that the newest backup's `--filter` did not select.
    - `samples`: the objects that show whether another host can read the chain.
    - `warnings`: the warnings about the choice of `latest`.
    - `keyspaces`: the API V2 keyspaces that the backups record.
    - `contents`: the digests and SST file states that the newest backup recorded.
    - `is_doubted`: a check has found wrong data in this chain, or in one that continues it.
    - `wrong`, `doubt`, `minority`: what the gate has passed, and the merged backup inherits.
    """

    backups: tuple[BackupSummary, ...]
    excerpts: Excerpts
    files: tuple[LayeredFile, ...]
    ranges: tuple[BackupRange, ...]
    findings: tuple[Finding, ...]
    gaps: tuple[KeyRange, ...] = ()
    skipped: tuple[SkippedRegion, ...] = ()
    api_version: int = 0
    complete_keys: KeySet = NO_KEYS
    holes: tuple[str, ...] = ()
    uncovered: KeySet = NO_KEYS
    has_schemas: bool = False
    family: str = ""
    through: RecoveryPoints = NOT_COMPLETE
    lineages: tuple[StoreLineage, ...] = ()
    stopped: bool = False
    excluded: KeySet = NO_KEYS
    samples: tuple[str, ...] = ()
    warnings: tuple[Message, ...] = ()
    keyspaces: tuple[Keyspace, ...] = ()
    contents: tuple[ContentDigest, ...] = ()
    is_doubted: bool = False
    wrong: str = ""
    doubt: str = ""
    minority: tuple[int, ...] = ()

    @property
    def is_raw(self) -> bool:
        """Whether the backup chain contains RawKV data. If so, `family` is its column family."""
        return bool(self.family)

    @property
    def has_plain_keys(self) -> bool:
        """Whether this is RawKV data before API V2, whose keys have no encoding or timestamp."""
        return has_plain_keys(self.is_raw, self.api_version)

    @property
    def names(self) -> tuple[str, ...]:
        """The names of the backups, oldest first."""
        return tuple(backup.name for backup in self.backups)

    @property
    def last(self) -> BackupSummary:
        """The newest backup of the chain. The merged backup gets the same end timestamp."""
        return self.backups[-1]

    @property
    def window(self) -> KeySet:
        """The keys that the user asked to back up: all keys, unless limited by range or filter."""
        window = self.last.facts.window
        return (ALL_KEYS if window is None else KeySet.of([window])) - self.excluded

    @property
    def size(self) -> int:
        """The total stored size of all files, in bytes."""
        return sum(file.planned.file.size for file in self.files)


def read_chain(
    storage: Storage,
    spec: StorageSpec,
    gate: ReadGate,
    name: str | None,
    cipher: Cipher | None = None,
    *,
    store_id: int | None = None,
    allow_gaps: bool = False,
) -> MergeChain:
    """Load the backup chain that ends with the backup `name`, and plan how to merge it.

    The default name is `latest`, and `store_id` limits it to one store. `cipher` decrypts encrypted
    files. If the chain has gaps, `allow_gaps` permits merging its complete key ranges. A single
    full backup is accepted as a chain of one.

    Corruption is returned as findings. Raise UsageError if the chain cannot be merged, StorageError
    if the storage fails, and the errors of `gate`.
    """
    catalog = read_catalog(storage)
    backups = catalog.resolve(name, store_id=store_id)
    if backups[0].facts.is_partial:
        raise UsageError(
            f"{storage.url}: cannot merge: backup {backups[0].name} is partial because its store "
            "was corrupt, and the merged backup would appear complete although keys are missing; "
            "take a new full backup instead"
        )
    loaded, findings = load_checked_chain(storage, backups, with_contents=True)
    links = loaded.backups
    for backup in links:
        _check_usable(backup.backup_dir, backup.meta, cipher)
    loaded.check_plaintext(cipher)  # A merge with a key is how a plaintext chain is encrypted.
    excerpts = Excerpts(loaded, cipher)
    if findings:
        return MergeChain(tuple(backups), excerpts, (), (), tuple(findings))
    gate.admit(spec, loaded, ALL_KEYS, catalog)
    coverage = loaded.coverage
    holes = tuple(map(str, coverage.holes))
    if holes and not allow_gaps:
        raise UsageError(
            f"{storage.url}: cannot merge the chain into a complete full backup: {holes[0]}. Take "
            "a full backup instead"
        ).advising(Advice("To merge without those keys", {Flag.ALLOW_GAPS: True}))
    last = links[-1].meta
    plain = has_plain_keys(last.is_raw_kv, last.api_version)
    files = list(_layered(links, coverage.usable, is_raw=plain))
    family = _raw_column_family(storage, links)
    findings += _check_families(files, (family,) if family else (WRITE, DEFAULT))
    reports = [link.report for link in links if link.report is not None]
    settled = coverage.complete_keys | coverage.excluded
    return MergeChain(
        tuple(backups),
        excerpts,
        tuple(files),
        () if findings else tuple(plan_ranges(files, is_raw=plain)),
        tuple(findings),
        (KeySet.of(gap for report in reports for gap in report.gaps) - settled).ranges,
        _skipped(reports, settled),
        last.api_version,
        coverage.complete_keys,
        holes,
        coverage.uncovered - coverage.excluded,
        not family and _has_schemas(links, coverage, cipher),
        family,
        coverage.through,
        loaded.links[-1].lineages,
        (newest := loaded.backups[-1].report) is not None and newest.stopped,
        coverage.excluded,
        tuple(chain_samples(loaded.backups)),
        catalog.choice_warnings(backups[-1], name, store_id=store_id),
        loaded.keyspaces,
        loaded.links[-1].contents,
        bool(catalog.chains.doubt(backups[-1])),
        _first_finding(gate.verdict, Level.FORGED, Level.WRONG),
        _first_finding(gate.verdict, Level.SUSPECTED),
        tuple(sorted(gate.verdict.minority)),
    )


def _skipped(reports: Sequence[Report], settled: KeySet) -> tuple[SkippedRegion, ...]:
    """Return the Regions that a backup chain is missing because a backup skipped them.

    A skipped Region is not returned if a later backup made up for it. `reports` has the report.json
    of each backup, and `settled` are the keys that the chain can restore or no longer needs.
    """
    had_later = {
        each.region_id for report in reports for each in report.uncovered if settled.has(each.keys)
    }
    skipped = {
        skip.region_id: skip
        for report in reports
        for skip in report.skipped
        if not skip.reason.startswith(UNCHANGED) and skip.region_id not in had_later
    }
    return tuple(skipped.values())


def _raw_column_family(storage: Storage, links: Sequence[LoadedBackup]) -> str:
    """Return the column family of a RawKV chain, or an empty string for transactional data.

    Raise UsageError if the chain has several.
    """
    if not links[-1].meta.is_raw_kv:
        return ""
    families = {each.cf for link in links for each in link.meta.raw_ranges}
    families |= {file_column_family(file) for link in links for file in link.meta.files}
    if len(families) > 1:
        raise UsageError(
            f"{storage.url}: cannot merge a chain that has RawKV data of several column families "
            f"({', '.join(sorted(families))}); keep the backups unmerged, or take a new full "
            "backup"
        )
    return next(iter(families), DEFAULT)


def _has_schemas(
    links: Sequence[LoadedBackup], coverage: ChainCoverage, cipher: Cipher | None
) -> bool:
    """Return whether the backup chain has all of TiDB's meta keys, and may have schemas in them."""
    covered = tuple(CoveredKeys(keys, 0) for keys in coverage.complete_keys.ranges)
    if not is_for_tables("full", links[-1].meta.api_version, covered):
        return False
    layers = [
        (BackupSnapshot(link.backup_dir, link.meta.files, cipher), usable)
        for link, usable in zip(links, coverage.usable, strict=True)
    ]
    try:
        return bool(SchemaReader(partial(pairs_of_chain, layers)).databases)
    except (CorruptionError, UnreadableFileError):
        # The merge reads the files and then the schemas again, and reports an error that persists.
        return True


def _check_usable(backup_dir: BackupDir, meta: BackupMeta, cipher: Cipher | None) -> None:
    if not meta.is_raw_kv and not meta.br_version.startswith(_OWN_WRITER):
        raise UsageError(
            f"{backup_dir.where} was not made by bkctl, and a merge would lose the table schemas "
            "in br's metadata. Restore the chain instead"
        )
    check_key(backup_dir.where, backup_dir.open_file, meta.files, cipher)


def _layered(
    links: Sequence[LoadedBackup], usable: Sequence[KeySet], *, is_raw: bool
) -> Iterator[LayeredFile]:
    number = 0
    for layer, (link, keys) in enumerate(zip(links, usable, strict=True)):
        for file in link.meta.files:
            for planned in plan_parts(link.backup_dir, file, keys, number, is_raw=is_raw):
                yield LayeredFile(layer, planned)
                number += 1


def _check_families(files: Sequence[LayeredFile], known: Sequence[str]) -> Iterator[Finding]:
    for file in files:
        if file.planned.family not in known:
            problem = (
                f"column family {file.planned.family!a} is not valid in a transactional backup"
            )
            yield Finding(file.planned.shown_name, None, problem)


def _first_finding(verdict: Verdict, *levels: Level) -> str:
    """Return the first finding of `levels` for the report, without another backup's name."""
    for each in (each for each in verdict.notices if each.level in levels):
        values = {**each.values, "alternative": ""}
        return unmarked(str(Notice(each.kind, values))).rstrip(". ")
    return ""
