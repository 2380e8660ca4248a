"""What a merge starts from: a chain whose descriptions are whole, and what it covers.

Nothing is merged that would come out as less than a full backup: every backup of the chain must
be one of bkctl's, be described soundly, and have covered the keys that the others have files of.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING

from msgspec import Struct

from bkctl.backup.dispatch.unchanged_files import UNCHANGED
from bkctl.backup.finalize.br_schemas import is_for_tables
from bkctl.errors import CorruptionError, UsageError
from bkctl.maintain.check.chain import load_checked_chain
from bkctl.maintain.check.file import DEFAULT, WRITE, Finding
from bkctl.maintain.fetch.download import plan_parts
from bkctl.maintain.merge.plan import LayeredFile, MergeRange, plan_ranges
from bkctl.regions.region_map import Skipped
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.encryption import check_key
from bkctl.repository.backup_dir.recovery_point import NOT_COMPLETE, Through
from bkctl.repository.backup_dir.report import Report, StoreLineage
from bkctl.repository.backupmeta.key_set import ALL_KEYS, NO_KEYS, CoveredKeys, KeyRange, KeySet
from bkctl.repository.backupmeta.meta import BackupMeta
from bkctl.repository.catalog.chain_coverage import (
    ChainCoverage,
)
from bkctl.repository.catalog.file_stats import family_of_file
from bkctl.repository.catalog.listing import read_catalog
from bkctl.repository.catalog.loaded_chain import LoadedBackup
from bkctl.repository.catalog.summary import BackupSummary
from bkctl.repository.read.backup_reader import BackupSnapshot, pairs_of_chain
from bkctl.storage.base import Storage
from bkctl.store.datadir.store_ident import has_plain_keys
from bkctl.tidb.schema.meta_reader import SchemaReader

if TYPE_CHECKING:
    from bkctl.codec.cipher import Cipher

_OWN_WRITER = "bkctl "


class MergeChain(Struct, frozen=True):
    """The backups to merge, oldest first, their files and the ranges to make of them.

    With `findings` there are no ranges. `whole` are the keys that the chain is whole for, `through`
    some time; `lineages` are the last one's; `holes` say of which others it has something. `gaps`
    and `skipped` are what the backups left out and no later one has. With `has_schemas`, all of
    TiDB's are in it.
    """

    backups: tuple[BackupSummary, ...]
    files: tuple[LayeredFile, ...]
    ranges: tuple[MergeRange, ...]
    findings: tuple[Finding, ...]
    gaps: tuple[KeyRange, ...] = ()
    skipped: tuple[Skipped, ...] = ()
    api_version: int = 0
    whole: KeySet = NO_KEYS
    holes: tuple[str, ...] = ()
    uncovered: KeySet = NO_KEYS
    has_schemas: bool = False
    family: str = ""
    through: Through = NOT_COMPLETE
    lineages: tuple[StoreLineage, ...] = ()

    @property
    def is_raw(self) -> bool:
        """Whether it is of raw pairs; they are those of the column family `family`."""
        return bool(self.family)

    @property
    def has_plain_keys(self) -> bool:
        """Whether keys are stored as they are."""
        return has_plain_keys(self.is_raw, self.api_version)

    @property
    def names(self) -> tuple[str, ...]:
        """The backups' names."""
        return tuple(backup.name for backup in self.backups)

    @property
    def last(self) -> BackupSummary:
        """The newest backup, as of whose end the merged one will be."""
        return self.backups[-1]

    @property
    def window(self) -> KeySet:
        """The keys that the chain was asked for."""
        window = self.last.facts.window
        return ALL_KEYS if window is None else KeySet.of([window])

    @property
    def size(self) -> int:
        """The stored bytes of all files."""
        return sum(file.planned.file.size for file in self.files)


def read_chain(
    storage: Storage,
    name: str | None,
    cipher: Cipher | None = None,
    *,
    store_id: int | None = None,
    allow_gaps: bool = False,
) -> MergeChain:
    """Read the chain that ends with the backup `name` (`latest`, the default: the newest).

    With `store_id`, the newest is that store's. `cipher` is for encrypted files. `allow_gaps` takes
    what a chain is whole for, though it has more. A single full backup is a chain of one. Damage is
    in the findings. Raises UsageError for what cannot be merged, StorageError where the repository
    fails.
    """
    backups = read_catalog(storage).resolve(name, store_id=store_id)
    if backups[0].facts.is_partial:
        raise UsageError(
            f"{storage.url}: backup {backups[0].name} is partial, as its store was damaged, and "
            "would pass for a whole one once merged"
        )
    loaded, findings = load_checked_chain(storage, backups)
    links = loaded.backups
    for backup in links:
        _check_usable(backup.backup_dir, backup.meta, cipher)
    if findings:
        return MergeChain(tuple(backups), (), (), tuple(findings))
    coverage = loaded.coverage
    holes = tuple(map(str, coverage.holes))
    if holes and not allow_gaps:
        raise UsageError(
            f"{storage.url}: {holes[0]}: merged they would not be a full backup; take a full "
            "backup instead, or merge with --allow-gaps, without those keys"
        )
    last = links[-1].meta
    plain = has_plain_keys(last.is_raw_kv, last.api_version)
    files = list(_layered(links, coverage.usable, is_raw=plain))
    family = _family_of(storage, links)
    findings += _check_families(files, (family,) if family else (WRITE, DEFAULT))
    reports = [link.report for link in links if link.report is not None]
    return MergeChain(
        tuple(backups),
        tuple(files),
        () if findings else tuple(plan_ranges(files, is_raw=plain)),
        tuple(findings),
        (KeySet.of(gap for report in reports for gap in report.gaps) - coverage.whole).ranges,
        _skipped(reports, coverage.whole),
        last.api_version,
        coverage.whole,
        holes,
        coverage.uncovered,
        cipher is None and not family and _has_schemas(links, coverage),
        family,
        coverage.through,
        loaded.links[-1].lineages,
    )


def _skipped(reports: Sequence[Report], whole: KeySet) -> tuple[Skipped, ...]:
    """The regions that a backup left out, and no later one has in full."""
    had_later = {
        each.region_id for report in reports for each in report.uncovered if whole.has(each.keys)
    }
    skipped = {
        skip.region_id: skip
        for report in reports
        for skip in report.skipped
        if not skip.reason.startswith(UNCHANGED) and skip.region_id not in had_later
    }
    return tuple(skipped.values())


def _family_of(storage: Storage, links: Sequence[LoadedBackup]) -> str:
    """The column family of raw pairs, empty for transactional data; UsageError for several."""
    if not links[-1].meta.is_raw_kv:
        return ""
    families = {each.cf for link in links for each in link.meta.raw_ranges}
    families |= {family_of_file(file) for link in links for file in link.meta.files}
    if len(families) > 1:
        raise UsageError(
            f"{storage.url}: the chain has raw pairs of several column families "
            f"({', '.join(sorted(families))}), which cannot be merged"
        )
    return next(iter(families), DEFAULT)


def _has_schemas(links: Sequence[LoadedBackup], coverage: ChainCoverage) -> bool:
    """Whether TiDB's schemas are in the chain, all of them; nothing else is read of its files."""
    covered = tuple(CoveredKeys(keys, 0) for keys in coverage.whole.ranges)
    if not is_for_tables("full", links[-1].meta.api_version, covered):
        return False
    layers = [
        (BackupSnapshot(link.backup_dir, link.meta.files), usable)
        for link, usable in zip(links, coverage.usable, strict=True)
    ]
    with contextlib.suppress(CorruptionError):  # which ends the merge, once its files are read
        return bool(SchemaReader(partial(pairs_of_chain, layers)).databases)
    return False


def _check_usable(backup_dir: BackupDir, meta: BackupMeta, cipher: Cipher | None) -> None:
    if not meta.is_raw_kv and not meta.br_version.startswith(_OWN_WRITER):
        raise UsageError(
            f"{backup_dir.where} was not made by bkctl; merged, it would lose the table schemas "
            "that br keeps beside the data; restore the chain instead"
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
            what = f"column family {file.planned.family!a} is none of a transactional backup"
            yield Finding(file.planned.shown_name, None, what)
