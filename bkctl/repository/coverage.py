"""Which keys a chain is whole for: what each of its backups covered, put together.

    full      covers A B     whole for A B
    incr 1    covers A       whole for A; of B, changes are missing: what is there of it is stale
    incr 2    covers A B*    whole for A B; B was taken in full again, and replaces what was before

A key that is taken from a timestamp on is whole only if the backup before ends there and is whole
for it. Backups that do not say what they covered, br's for one, count as covering what they were
asked for.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import reduce

from msgspec import Struct
from msgspec.structs import replace

from bkctl.repository.archive.coverage import (
    ALL_KEYS,
    NO_KEYS,
    Content,
    CoveredKeys,
    KeyRange,
    KeySet,
    UncoveredKeys,
)
from bkctl.repository.archive.meta import BackupMeta
from bkctl.repository.archive.report import Report, StoreLineage
from bkctl.repository.archive.through import NOT_COMPLETE, Through, told_through
from bkctl.repository.catalog import open_backup
from bkctl.repository.summary import BackupSummary
from bkctl.storage.base import Storage, read_many

_OWN_WRITER = "bkctl "
_NO_REPORT = "its report.json is missing, which says what else it covered"


class ChainLink(Struct, frozen=True):
    """One backup of a chain: what it covered, through when, and what it was asked for.

    `lineages` are those of the stores that it was taken of, `contents` tell what its chain shows.
    """

    name: str
    covered: tuple[CoveredKeys, ...]
    window: KeySet
    uncovered: tuple[UncoveredKeys, ...] = ()
    lineages: tuple[StoreLineage, ...] = ()
    contents: tuple[Content, ...] = ()

    @property
    def keys(self) -> KeySet:
        """All keys that it covered."""
        return KeySet.of(each.keys for each in self.covered)

    @property
    def in_full(self) -> KeySet:
        """The keys that it covered in full."""
        return KeySet.of(each.keys for each in self.covered if not each.start_ts)


class Hole(Struct, frozen=True):
    """Keys of which a chain has something, and is not whole: `lacking` left them out.

    `other` is a backup that has files of them: an older one, out of date by now, or a later one,
    which has changes and not what they change. `what` names the keys, and why they were left out.
    """

    keys: KeySet
    lacking: str
    other: str
    what: str

    def __str__(self) -> str:
        return f"backup {self.lacking} left out {self.what}, of which {self.other} has files"


class ChainCoverage(Struct, frozen=True):
    """What a chain is whole for at its end.

    `usable` is, for each backup, for which keys its files count; `holes` what the chain has
    something of and is not whole for; `uncovered` what it was asked for and never had. `through`
    tells through when it has all that the cluster acknowledged.
    """

    whole: KeySet
    usable: tuple[KeySet, ...]
    holes: tuple[Hole, ...]
    uncovered: KeySet
    through: Through = NOT_COMPLETE


def link_of(
    name: str, meta: BackupMeta, report: Report | None, window: KeyRange | None
) -> ChainLink:
    """What a backup says, or what tells, of the keys that it covered."""
    asked = ALL_KEYS if window is None else KeySet.of([window])
    start_ts = meta.start_version
    if report is not None and report.covered is not None:
        covered = report.covered
    elif report is None and _is_own(meta):
        # Its report is lost. What the files reach over is sure; an incremental one has none of keys
        # that did not change, and none of those that it left out.
        covered = tuple(CoveredKeys(file.keys, file.start_version) for file in meta.files)
    else:
        left_out = KeySet.of(report.gaps) if report is not None else NO_KEYS
        covered = tuple(CoveredKeys(keys, start_ts) for keys in (asked - left_out).ranges)
    uncovered = (*report.lost, *report.uncovered) if report is not None else ()
    if report is None and start_ts:
        uncovered = tuple(UncoveredKeys(keys, 0, _NO_REPORT) for keys in asked.ranges)
    if any(each.through is None for each in covered):
        told = told_through(report, meta.end_version, is_own=_is_own(meta))
        if report is not None and any(each.above for each in report.replicas):
            told = 0  # of which keys that is was not written down
        covered = tuple(replace(each, through=told) for each in covered)
    if report is None:
        return ChainLink(name, covered, asked, uncovered)
    return ChainLink(name, covered, asked, uncovered, report.lineages, report.contents)


def _is_own(meta: BackupMeta) -> bool:
    return meta.br_version.startswith(_OWN_WRITER)


class ChainSoFar(Struct, frozen=True):
    """What a chain comes to up to its `last` backup: it has something of the keys that are `known`.

    `all_holes` are those it ever had, be they filled by now.
    """

    last: ChainLink | None = None
    whole: KeySet = NO_KEYS
    known: KeySet = NO_KEYS
    all_holes: tuple[Hole, ...] = ()
    through: Through = NOT_COMPLETE

    def then(self, link: ChainLink) -> ChainSoFar:
        """What it comes to with one more backup."""
        keys, in_full, holes = link.keys, link.in_full, self.all_holes
        since = keys - in_full
        if self.last is not None and (gone := self.whole - keys):
            holes += (_hole(gone, link, self.last),)
        if baseless := since - self.known:
            holes += (_hole(baseless, self.last or link, link),)
        whole = in_full | (since & self.whole)
        return ChainSoFar(link, whole, self.known | keys, holes, self.through.after(link.covered))

    @property
    def holes(self) -> tuple[Hole, ...]:
        """What it has something of, and is not whole for."""
        return tuple(
            replace(each, keys=left) for each in self.all_holes if (left := each.keys - self.whole)
        )

    @property
    def uncovered(self) -> KeySet:
        """What it was asked for, and never had."""
        return NO_KEYS if self.last is None else self.last.window - self.known


def chain_coverage(links: Sequence[ChainLink]) -> ChainCoverage:
    """Put together what the backups of a chain, oldest first, covered."""
    end = reduce(ChainSoFar.then, links, ChainSoFar())
    usable, left = [], end.whole
    for link in reversed(links):
        usable.append(left)
        left -= link.in_full
    return ChainCoverage(end.whole, tuple(usable[::-1]), end.holes, end.uncovered, end.through)


def _hole(keys: KeySet, lacking: ChainLink, other: ChainLink) -> Hole:
    for each in lacking.uncovered:
        if KeySet((each.keys,)) & keys:
            what = f"region {each.region_id}" if each.region_id else _shown(each.keys)
            return Hole(keys, lacking.name, other.name, f"{what} ({each.reason})")
    return Hole(keys, lacking.name, other.name, _shown(keys.ranges[0]))


def _shown(keys: KeyRange) -> str:
    return f"keys {keys.start_key.hex().upper()} to {keys.end_key.hex().upper() or 'the end'}"


def read_links(storage: Storage, chain: Iterable[BackupSummary]) -> list[ChainLink]:
    """Read what the backups of a chain say of the keys they covered.

    Raises UsageError or CorruptionError where one cannot be read, StorageError.
    """

    def read(backup: BackupSummary) -> ChainLink:
        backup_dir = open_backup(storage, backup.name)
        meta, report = backup_dir.read_meta(), backup_dir.read_report()
        return link_of(backup.name, meta, report, backup.facts.window)

    return read_many(read, chain)
