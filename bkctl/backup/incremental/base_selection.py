"""Where an incremental backup goes on: behind the newest complete backup of the same data.

The same data is the same store of the same cluster, in transactional mode, limited to the same
keys. Anything else in the repository is no base, and is not quietly passed over when there is
nothing that is one; but for backups of the cluster's other stores, each of which begins by itself.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import Struct, structs

from bkctl.backup.incremental.content_digests import read_contents
from bkctl.codec.tso import format_ts, physical_ms
from bkctl.errors import UsageError
from bkctl.repository.backup_dir.recovery_point import NOT_COMPLETE, Through
from bkctl.repository.backup_dir.report import StoreLineage
from bkctl.repository.backupmeta.key_set import ALL_KEYS, NO_KEYS, Content, KeyRange, KeySet
from bkctl.repository.catalog.chain_coverage import (
    ChainCoverage,
    ChainLink,
)
from bkctl.repository.catalog.listing import Catalog, read_catalog
from bkctl.repository.catalog.loaded_chain import load_chain
from bkctl.repository.catalog.missing_files import find_lacking
from bkctl.repository.catalog.summary import BackupState, BackupSummary
from bkctl.storage.base import NotFoundError, Storage
from bkctl.store.datadir.store_ident import API_NAMES, API_V1, has_plain_keys


class BackupIdentity(Struct, frozen=True):
    """What is backed up: a store of a cluster (0 where unknown), limited to raw user keys.

    `mode` is txn or raw, `cf` the column family of raw pairs. `api_version` and `key_check`, which
    tells the encryption key from others, must be the same in a chain.
    """

    store_id: int
    cluster_id: int
    window: KeyRange
    mode: str = "txn"
    cf: str = ""
    api_version: int = API_V1
    key_check: str = ""

    @property
    def has_plain_keys(self) -> bool:
        """Whether keys are stored as they are, without timestamps."""
        return has_plain_keys(self.mode == "raw", self.api_version)


class Base(Struct, frozen=True):
    """Where to begin: after the backup `name`, or at 0 with none; `note` says why, for people.

    The base ended at `start_ts`, and needs all of `chain`. It has something of the raw user keys
    that are `there`, complete `through` some time. Of `whole` of them, timestamps tell what changed
    since; the others are compared, and `doubt` says why. `sums` tell what it shows of ranges,
    `contents` what it has of raw pairs that have no timestamps. Where there is no base, earlier
    backups may tell a time that the cluster has `reached` for sure. `sha256` is its backupmeta's.
    """

    start_ts: int
    name: str
    note: str
    whole: KeySet = ALL_KEYS
    there: KeySet = ALL_KEYS
    through: Through = NOT_COMPLETE
    chain: tuple[str, ...] = ()
    lineages: tuple[StoreLineage, ...] = ()
    sums: tuple[Content, ...] = ()
    doubt: str = ""
    contents: tuple[Content, ...] = ()
    reached: int = 0
    sha256: bytes = b""

    @property
    def unchecked(self) -> KeySet:
        """The keys of which timestamps count without a proof, as there is no chain to read."""
        return NO_KEYS if self.name else ALL_KEYS


def find_base(
    storage: Storage,
    subject: BackupIdentity,
    end_ts: int,
    full_every: int | None = None,
    nothing: bytes | None = None,
) -> Base:
    """Find what an incremental backup up to `end_ts` builds on.

    Where pairs have no timestamps, `nothing` is the hash of none
    (`bkctl.backup.incremental.content_digests`).

    There is none where the repository has no backups but those of other stores, with another key or
    limited to some tables, where none is complete through any time before `end_ts`, or where the
    chain's full backup is `full_every` seconds old. Raises UsageError where there are others but
    none of this data, or where the newest does not end before `end_ts`.
    """
    if not (subject.store_id or subject.cluster_id):
        return Base(0, "", "a full backup, as the store does not say which one it is")
    catalog = _read_catalog(storage)
    complete = [
        backup
        for backup in catalog.backups
        if backup.is_whole
        and not _is_of_other_store(backup, subject)
        and not _is_apart(backup, subject)
    ]
    if not complete:
        apart = _apart(catalog, subject)
        return Base(0, "", f"a full backup, as there is none yet{apart} to build on")
    same = [backup for backup in complete if _difference(backup, subject) is None]
    if not same:
        raise _no_base(storage, complete, subject)
    fit = [backup for backup in same if not catalog.chains.is_orphan(backup)]
    if not fit:
        return Base(0, "", f"a full backup, as {same[-1].name} misses what it builds on itself")
    for backup in fit:
        _check_is_new(storage, backup, end_ts)
    return _build_on(storage, catalog, subject, fit, end_ts, full_every, nothing)


def _check_is_new(storage: Storage, backup: BackupSummary, end_ts: int) -> None:
    """Raise UsageError if a backup has all there is by `end_ts` already."""
    found_end, through = backup.facts.end_ts or 0, backup.facts.through
    if found_end < end_ts or (through is not None and through < end_ts):
        return
    raise UsageError(
        f"{storage.url}: backup {backup.name} ends at {found_end} ({format_ts(found_end)}) "
        f"already, not before --end-ts {end_ts} ({format_ts(end_ts)}); nothing is left to do"
    )


def _build_on(
    storage: Storage,
    catalog: Catalog,
    subject: BackupIdentity,
    fit: list[BackupSummary],
    end_ts: int,
    full_every: int | None,
    nothing: bytes | None,
) -> Base:
    """The newest of what fits that is complete through any time, if it is to be built on."""
    chains, why = catalog.chains, f"{fit[-1].name} ended ahead of its time"
    if fit[-1].facts.end_ts == end_ts:
        why = f"{fit[-1].name}, which ends then, too, may lack writes from before"
    left = [backup for backup in fit if (backup.facts.end_ts or 0) < end_ts]
    while (found := chains.newest(lambda backup: backup in left)) is not None:
        left.remove(found)
        chain = chains.chain_of(found)
        root = chain[0]
        age = (physical_ms(end_ts) - physical_ms(root.facts.end_ts or 0)) / 1000
        if full_every is not None and age >= full_every:
            why = f"the last one, {root.name}, is old enough"
            break
        if lacking := find_lacking(storage, chain):
            name, damaged = next(iter(lacking.items()))
            why = f"{name} is damaged: {damaged.remark}"
            continue
        loaded = load_chain(storage, chain)
        links, coverage = loaded.links, loaded.coverage
        if not _usable(coverage, subject, found.facts.end_ts or 0):
            is_there = coverage.whole & KeySet.of([subject.window])
            why = f"{found.name} {'may lack writes' if is_there else 'covers none of these keys'}"
            continue
        contents = () if nothing is None else read_contents(loaded, nothing)
        if nothing is not None and not contents:
            why = f"{found.name} has no hashes of its pairs to compare with"
            break
        return _base_of(chain, links[-1], coverage, contents)
    return _with_reached(storage, Base(0, "", f"a full backup, as {why}"), fit)


def with_reached(storage: Storage, subject: BackupIdentity, base: Base) -> Base:
    """The base, with what earlier backups of the same data tell of how late the cluster is."""
    same = [
        backup
        for backup in _read_catalog(storage).backups
        if backup.is_whole and not backup.facts.tables and _difference(backup, subject) is None
    ]
    return _with_reached(storage, base, same) if same else base


def _with_reached(storage: Storage, base: Base, same: Sequence[BackupSummary]) -> Base:
    """Garbage collection may have taken the newest commits, which prove how late it is."""
    latest = max(same, key=_reached)
    lineages = load_chain(storage, [latest]).links[0].lineages
    return structs.replace(base, lineages=lineages, reached=_reached(latest))


def _reached(backup: BackupSummary) -> int:
    return min(backup.facts.through or 0, backup.facts.end_ts or 0)


def _base_of(
    chain: Sequence[BackupSummary],
    link: ChainLink,
    coverage: ChainCoverage,
    contents: tuple[Content, ...] = (),
) -> Base:
    found = chain[-1]
    end_ts = found.facts.end_ts or 0
    return Base(
        end_ts,
        found.name,
        f"builds on {found.name}",
        whole=coverage.whole & coverage.through.since(end_ts),
        there=coverage.whole,
        through=coverage.through,
        chain=tuple(backup.name for backup in chain),
        lineages=link.lineages,
        sums=link.contents,
        contents=contents,
        sha256=found.facts.sha256,
    )


def _usable(coverage: ChainCoverage, subject: BackupIdentity, end_ts: int) -> KeySet:
    """The keys of a chain that a backup can go on from."""
    window = KeySet.of([subject.window])
    if not subject.has_plain_keys:
        return coverage.whole & window  # they are compared, where timestamps do not tell
    return coverage.whole & coverage.through.since(end_ts) & window


def find_base_of_window(
    storage: Storage, subject: BackupIdentity, start_ts: int, *, by_clock: bool
) -> Base:
    """What a backup builds on that is to begin at `start_ts`: the complete one that ends there.

    A time ago (`by_clock`) is hardly ever another one's end: then it begins at the newest end
    before. Without such a backup the base has no name.
    """
    catalog = _read_catalog(storage)
    fit = [
        backup
        for backup in catalog.backups
        if backup.is_whole
        and not backup.facts.tables
        and backup.facts.key_check in ("", subject.key_check)  # else it cannot be read
        and _difference(backup, subject) is None
        and not catalog.chains.is_orphan(backup)
    ]

    def is_wanted(backup: BackupSummary) -> bool:
        found = backup.facts.end_ts or 0
        return backup in fit and (found <= start_ts if by_clock else found == start_ts)

    if (found := catalog.chains.newest(is_wanted)) is not None:
        chain = catalog.chains.chain_of(found)
        loaded = load_chain(storage, chain)
        if _usable(loaded.coverage, subject, found.facts.end_ts or 0):
            return _base_of(chain, loaded.links[-1], loaded.coverage)
    return Base(start_ts, "", "")


def find_unfinished(
    storage: Storage, subject: BackupIdentity, start_ts: int, name: str | None = None
) -> BackupSummary | None:
    """The backup of this data from `start_ts` on that was begun last and not finished.

    With a `name`, the unfinished one of that name, whatever it is of.
    """
    unfinished = [
        (backup, backup.claim)
        for backup in _read_catalog(storage).backups
        if backup.state is BackupState.UNFINISHED
        and backup.claim is not None
        and not backup.claim.is_parted
        and backup.claim.end_ts is not None
    ]
    if name is not None:
        return next((backup for backup, _ in unfinished if backup.name == name), None)
    same = [
        backup
        for backup, claim in unfinished
        if (claim.mode, claim.start_ts) == (subject.mode, start_ts)
        and (claim.store_id, claim.cluster_id, claim.window)
        == (subject.store_id, subject.cluster_id, subject.window)
    ]
    return max(same, key=_begun, default=None)


def _read_catalog(storage: Storage) -> Catalog:
    try:
        return read_catalog(storage)
    except NotFoundError:
        return Catalog.of(storage.url, ())  # the first backup will make the place


def _begun(backup: BackupSummary) -> tuple[str, str]:
    return backup.claim.started_at if backup.claim else "", backup.name


def check_gc_safe_point(safe_point: int, start_ts: int, end_ts: int) -> None:
    """Raise UsageError where garbage collection may have taken versions that the backup needs."""
    shown = f"the GC safe point {safe_point} ({format_ts(safe_point)})"
    if start_ts and safe_point > start_ts:
        raise UsageError(
            f"{shown} lies after the start {start_ts} ({format_ts(start_ts)}): deletes and "
            "versions since then may be gone, and there is no backup to compare with; take a full "
            "one (--start-ts 0)"
        )
    if safe_point > end_ts:
        raise UsageError(
            f"{shown} lies after --end-ts {end_ts} ({format_ts(end_ts)}): versions as of then may "
            "be gone; give a later --end-ts"
        )


def _is_apart(backup: BackupSummary, subject: BackupIdentity) -> bool:
    """Whether a backup is of another kind than any in this chain, and says nothing about it."""
    facts = backup.facts
    return bool(facts.tables) or facts.key_check != subject.key_check


def _apart(catalog: Catalog, subject: BackupIdentity) -> str:
    """What is different about the backups that there are, for people."""
    keys = {backup.facts.key_check for backup in catalog.backups if backup.is_whole}
    return " with this encryption" if keys - {subject.key_check} else ""


def _is_of_other_store(backup: BackupSummary, subject: BackupIdentity) -> bool:
    """Whether it is surely of another single store of the same cluster."""
    facts = backup.facts
    return (
        facts.cluster_id == subject.cluster_id != 0
        and bool(facts.store_id and subject.store_id)
        and facts.store_id != subject.store_id
    )


def _difference(backup: BackupSummary, subject: BackupIdentity) -> str | None:
    """What makes a backup no base for this data; None if nothing does."""
    facts = backup.facts
    if facts.mode != subject.mode:
        return "holds raw data" if facts.mode == "raw" else "holds transactional data"
    if (facts.store_id or 0) != subject.store_id or (facts.cluster_id or 0) != subject.cluster_id:
        return (
            f"is of store {facts.store_id or '?'} of cluster {facts.cluster_id or '?'}, and this "
            f"is store {subject.store_id} of cluster {subject.cluster_id}"
        )
    if subject.cf and (facts.cf or "default") != subject.cf:
        return f"is of column family {facts.cf or 'default'}, and this one of {subject.cf}"
    if facts.api_version is not None and facts.api_version != subject.api_version:
        return (
            f"is of API {API_NAMES.get(facts.api_version, '?')}, and this store of API "
            f"{API_NAMES[subject.api_version]}"
        )
    if facts.window is None:
        return "does not say which keys it was limited to"
    if facts.window != subject.window:
        return f"is limited to {_shown(facts.window)}, and this one to {_shown(subject.window)}"
    return None


def _no_base(
    storage: Storage, complete: list[BackupSummary], subject: BackupIdentity
) -> UsageError:
    newest = max(complete, key=lambda backup: (backup.facts.end_ts or 0, backup.name))
    what = _difference(newest, subject)
    return UsageError(
        f"{storage.url}: holds no backup that this one could build on: {newest.name} {what}; "
        "begin a chain with a full backup (--start-ts 0), or give another --storage"
    )


def _shown(window: KeyRange) -> str:
    if not window.start_key and not window.end_key:
        return "no keys in particular"
    return f"[{window.start_key.hex().upper()}, {window.end_key.hex().upper()})"
