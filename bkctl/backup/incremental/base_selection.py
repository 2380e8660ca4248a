"""Select the base of an incremental backup: the newest complete backup of the same data.

The same data means the same store of the same cluster, the same mode and the same key range. If the
repository has only backups of other data, that is an error rather than a silent full backup. The
exceptions are backups of the cluster's other stores, and those with another table filter or
encryption key, because each of these has its own chain.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import Struct, structs

from bkctl.backup.incremental.content_digests import read_contents
from bkctl.codec.tso import format_ts, physical_ms
from bkctl.errors import UsageError
from bkctl.repository.backupmeta.key_set import Content, KeyRange, KeySet
from bkctl.repository.catalog.chain_coverage import ChainCoverage
from bkctl.repository.catalog.listing import Catalog, read_catalog
from bkctl.repository.catalog.loaded_chain import LoadedChain, load_chain
from bkctl.repository.catalog.missing_files import find_backups_with_missing_files
from bkctl.repository.catalog.summary import BackupState, BackupSummary
from bkctl.source.model.base import Base
from bkctl.storage.base import NotFoundError, Storage
from bkctl.store.datadir.store_ident import API_NAMES, API_V1, has_plain_keys


class BackupIdentity(Struct, frozen=True):
    """The attributes that identify which data a backup contains: cluster, store, mode and key
    range.

    An ID is 0 if it is unknown. `mode` is txn or raw, and `cf` is the column family of RawKV data.
    `key_check` identifies the encryption key. `tables` is the table filter, or empty without one.
    These two and `api_version` must be the same throughout a backup chain.
    """

    store_id: int
    cluster_id: int
    window: KeyRange
    mode: str = "txn"
    cf: str = ""
    api_version: int = API_V1
    key_check: str = ""
    tables: str = ""

    @property
    def has_plain_keys(self) -> bool:
        """Whether keys are stored unencoded and without timestamps."""
        return has_plain_keys(self.mode == "raw", self.api_version)


def find_base(
    storage: Storage,
    subject: BackupIdentity,
    end_ts: int,
    full_every: int | None = None,
    nothing: bytes | None = None,
) -> Base:
    """Choose the earlier backup (the base) that an incremental backup up to `end_ts` builds on.

    `subject` identifies the data to back up. `nothing` is the digest of an empty key range, and is
    needed only for RawKV data without timestamps.

    The result has an empty name if a full backup must be taken instead, for example because:

    - all earlier backups are of other stores, or have another table filter or encryption key;
    - no backup has a recovery point (a time up to which it has all writes) before `end_ts`;
    - the full backup that starts the chain is at least `full_every` seconds old.

    Raise UsageError if the candidates all differ from `subject` in another way, such as cluster or
    key range. Also raise it if the newest backup ends at or after `end_ts`.
    """
    if not (subject.store_id or subject.cluster_id):
        return Base(0, "", "a full backup, because the store has no store ID or cluster ID")
    catalog = _read_catalog(storage)
    complete = [
        backup
        for backup in catalog.backups
        if backup.is_whole
        and not _is_of_other_store(backup, subject)
        and not _is_unrelated(backup, subject)
    ]
    if not complete:
        kind = _describe_missing_kind(catalog, subject)
        return Base(0, "", f"a full backup, because there is no earlier backup{kind} to build on")
    same_data = [backup for backup in complete if _find_difference(backup, subject) is None]
    if not same_data:
        raise _no_base_error(storage, complete, subject)
    candidates = [backup for backup in same_data if not catalog.chains.is_orphan(backup)]
    if not candidates:
        return Base(
            0, "", f"a full backup, because the base backup of {same_data[-1].name} is missing"
        )
    for backup in candidates:
        _check_is_new(storage, backup, end_ts)
    return _choose_base(storage, catalog, subject, candidates, end_ts, full_every, nothing)


def _check_is_new(storage: Storage, backup: BackupSummary, end_ts: int) -> None:
    """Raise UsageError if `backup` already contains all commits up to `end_ts`."""
    found_end, through = backup.facts.end_ts or 0, backup.facts.through
    if found_end < end_ts or (through is not None and through < end_ts):
        return
    raise UsageError(
        f"{storage.url}: nothing to back up: backup {backup.name} already ends at {found_end} "
        f"({format_ts(found_end)}), which is not before --end-ts {end_ts} ({format_ts(end_ts)}); "
        "specify a later --end-ts"
    )


def _choose_base(
    storage: Storage,
    catalog: Catalog,
    subject: BackupIdentity,
    candidates: list[BackupSummary],
    end_ts: int,
    full_every: int | None,
    nothing: bytes | None,
) -> Base:
    """Choose the newest usable backup among `candidates` as the base of an incremental backup.

    If a full backup must be taken instead, the result has an empty name and gives the reason.
    """
    chains, reason = (
        catalog.chains,
        f"the end timestamp of {candidates[-1].name} was in the future when it was taken",
    )
    if candidates[-1].facts.end_ts == end_ts:
        reason = (
            f"{candidates[-1].name} has the same end timestamp and may be missing earlier writes"
        )
    remaining = [backup for backup in candidates if (backup.facts.end_ts or 0) < end_ts]
    while (found := chains.newest(lambda backup: backup in remaining)) is not None:
        remaining.remove(found)
        chain = chains.chain_of(found)
        root = chain[0]
        age = (physical_ms(end_ts) - physical_ms(root.facts.end_ts or 0)) / 1000
        if full_every is not None and age >= full_every:
            reason = f"the last full backup, {root.name}, has reached the age of --full-every"
            break
        if incomplete := find_backups_with_missing_files(storage, chain):
            name, damaged = next(iter(incomplete.items()))
            reason = f"{name} is corrupt: {damaged.remark}"
            continue
        loaded = load_chain(storage, chain, with_contents=True)
        coverage = loaded.coverage
        if not _usable_keys(coverage, subject, found.facts.end_ts or 0):
            has_keys = coverage.complete_keys & KeySet.of([subject.window])
            problem = "may be missing writes" if has_keys else "covers none of these keys"
            reason = f"{found.name} {problem}"
            continue
        contents = () if nothing is None else read_contents(loaded, nothing)
        if nothing is not None and not contents:
            reason = f"{found.name} has no digests of its key-value pairs to compare with"
            break
        return _create_base(found, loaded, contents)
    return _with_reached(storage, Base(0, "", f"a full backup, because {reason}"), candidates)


def with_reached(storage: Storage, subject: BackupIdentity, base: Base) -> Base:
    """Record in a copy of `base` the latest timestamp that the cluster is known to have passed.

    The timestamp comes from earlier backups of the same data (`subject`), and is stored in the
    field `reached`. It lets a backup claim to be complete up to that time without trusting this
    machine's clock.
    """
    same = [
        backup
        for backup in _read_catalog(storage).backups
        if backup.is_whole
        and backup.facts.tables in ("", subject.tables)
        and _find_difference(backup, subject) is None
    ]
    return _with_reached(storage, base, same) if same else base


def _with_reached(storage: Storage, base: Base, same: Sequence[BackupSummary]) -> Base:
    """Return a copy of `base` with `reached` set to the latest timestamp seen by earlier backups.

    `same` are the earlier backups of the same data. They prove that the cluster's time has passed
    that timestamp, even if GC has since removed the newest commits from the store.
    """
    latest = max(same, key=_reached)
    lineages = load_chain(storage, [latest]).links[0].lineages
    return structs.replace(base, lineages=lineages, reached=_reached(latest))


def _reached(backup: BackupSummary) -> int:
    return min(backup.facts.through or 0, backup.facts.end_ts or 0)


def _create_base(
    found: BackupSummary, chain: LoadedChain, contents: tuple[Content, ...] = ()
) -> Base:
    link, coverage = chain.links[-1], chain.coverage
    end_ts = found.facts.end_ts or 0
    return Base(
        end_ts,
        found.name,
        f"builds on {found.name}",
        eligible_keys=coverage.complete_keys & coverage.through.since(end_ts),
        covered_keys=coverage.complete_keys,
        through=coverage.through,
        chain=chain,
        lineages=link.lineages,
        sums=link.contents,
        contents=contents,
        sha256=found.facts.sha256,
    )


def _usable_keys(coverage: ChainCoverage, subject: BackupIdentity, end_ts: int) -> KeySet:
    """Return the keys that a new incremental backup need not copy in full, given the earlier
    backups.

    `coverage` describes which keys the chain of earlier backups contains.
    """
    window = KeySet.of([subject.window])
    if not subject.has_plain_keys:
        # Keys are compared with the base if timestamps are not enough.
        return coverage.complete_keys & window
    return coverage.complete_keys & coverage.through.since(end_ts) & window


def find_base_of_window(
    storage: Storage, subject: BackupIdentity, start_ts: int, *, by_clock: bool
) -> Base:
    """Find the base of an incremental backup whose start timestamp the user specified.

    The base is the backup that ends at `start_ts`. If there is no usable one, the result has an
    empty name.

    `by_clock` means that the user specified a relative time, which rarely equals the end of a
    backup. The newest backup that ends at or before `start_ts` is then used.
    """
    catalog = _read_catalog(storage)
    candidates = [
        backup
        for backup in catalog.backups
        if backup.is_whole
        and backup.facts.tables == subject.tables
        and backup.facts.key_check in ("", subject.key_check)  # It cannot be read with another key.
        and _find_difference(backup, subject) is None
        and not catalog.chains.is_orphan(backup)
    ]

    def is_wanted(backup: BackupSummary) -> bool:
        found = backup.facts.end_ts or 0
        return backup in candidates and (found <= start_ts if by_clock else found == start_ts)

    if (found := catalog.chains.newest(is_wanted)) is not None:
        chain = catalog.chains.chain_of(found)
        # The digests of an unencrypted base cannot match those of an encrypted backup, and its
        # segments would bring their first keys into the new report.
        has_same_key = found.facts.key_check == subject.key_check
        loaded = load_chain(storage, chain, with_contents=has_same_key)
        if _usable_keys(loaded.coverage, subject, found.facts.end_ts or 0):
            return _create_base(found, loaded)
    return Base(start_ts, "", "")


def find_unfinished(
    storage: Storage, subject: BackupIdentity, start_ts: int, name: str | None = None
) -> BackupSummary | None:
    """Return the most recently started incomplete backup of this data that starts at `start_ts`.

    With `name`, return the incomplete backup of that name, whatever data it is of.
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
        if (claim.mode, claim.start_ts, claim.tables) == (subject.mode, start_ts, subject.tables)
        and (claim.store_id, claim.cluster_id, claim.window)
        == (subject.store_id, subject.cluster_id, subject.window)
    ]
    return max(same, key=_start_order, default=None)


def _read_catalog(storage: Storage) -> Catalog:
    try:
        return read_catalog(storage)
    except NotFoundError:
        return Catalog.of(storage.url, ())  # The first backup creates the repository.


def _start_order(backup: BackupSummary) -> tuple[str, str]:
    return backup.claim.started_at if backup.claim else "", backup.name


def _is_unrelated(backup: BackupSummary, subject: BackupIdentity) -> bool:
    """Return whether `backup` cannot be the base of an incremental backup of `subject`.

    This checks only whether `backup` has another table filter or encryption key.
    """
    facts = backup.facts
    return facts.tables != subject.tables or facts.key_check != subject.key_check


def _describe_missing_kind(catalog: Catalog, subject: BackupIdentity) -> str:
    """Return words to append to the message that no earlier backup exists.

    They say whether the complete backups have another table filter or encryption key. Otherwise the
    result is empty.
    """
    others = [backup.facts for backup in catalog.backups if backup.is_whole]
    keys = {facts.key_check for facts in others if facts.tables == subject.tables}
    if others and not keys:
        return " of the same selection of tables" if subject.tables else " of all tables"
    return " with this encryption" if keys - {subject.key_check} else ""


def _is_of_other_store(backup: BackupSummary, subject: BackupIdentity) -> bool:
    """Return whether `backup` is known to be of another single store of the same cluster."""
    facts = backup.facts
    return (
        facts.cluster_id == subject.cluster_id != 0
        and bool(facts.store_id and subject.store_id)
        and facts.store_id != subject.store_id
    )


def _find_difference(backup: BackupSummary, subject: BackupIdentity) -> str | None:
    """Describe how `backup` differs from the data to back up (`subject`), or return None.

    A different mode, store, cluster, column family, API version or key range means that `backup`
    cannot be the base of the incremental backup.
    """
    facts = backup.facts
    if facts.mode != subject.mode:
        return "holds raw data" if facts.mode == "raw" else "holds transactional data"
    if (facts.store_id or 0) != subject.store_id or (facts.cluster_id or 0) != subject.cluster_id:
        return (
            f"is of store {facts.store_id or '?'} of cluster {facts.cluster_id or '?'}, and this "
            f"is store {subject.store_id} of cluster {subject.cluster_id}"
        )
    if subject.cf and (facts.cf or "default") != subject.cf:
        return f"is of column family {facts.cf or 'default'}, and this backup is of {subject.cf}"
    if facts.api_version is not None and facts.api_version != subject.api_version:
        return (
            f"is of API {API_NAMES.get(facts.api_version, '?')}, and this store uses API "
            f"{API_NAMES[subject.api_version]}"
        )
    if facts.window is None:
        return "does not record its key range"
    if facts.window != subject.window:
        theirs, ours = _format_range(facts.window), _format_range(subject.window)
        return f"is limited to {theirs}, and this one to {ours}"
    return None


def _no_base_error(
    storage: Storage, complete: list[BackupSummary], subject: BackupIdentity
) -> UsageError:
    newest = max(complete, key=lambda backup: (backup.facts.end_ts or 0, backup.name))
    how_it_differs = _find_difference(newest, subject)
    return UsageError(
        f"{storage.url}: no backup can be the base of this incremental backup: {newest.name} "
        f"{how_it_differs}. Start a new chain with a full backup (--start-ts 0), or specify "
        "another --storage"
    )


def _format_range(window: KeyRange) -> str:
    if not window.start_key and not window.end_key:
        return "the entire key range"
    return f"[{window.start_key.hex().upper()}, {window.end_key.hex().upper()})"
