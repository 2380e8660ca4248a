"""Select the base of an incremental backup: the newest complete backup of the same data.

The same data means the same store of the same cluster, the same mode and the same key range. If the
repository has only backups of other data, that is an error rather than a silent full backup. The
exceptions are backups of other clusters or stores, and those with another table filter or
encryption key, because each of these has its own chain. So has a cluster that has grown from one
store, or shrunk to one. But a job that has merely lost the cluster's other stores is refused.

No backup builds on known damage. It continues from the intact beginning of that chain, or else is a
full backup. An older chain is no substitute, because scheduled checks no longer read it.
Wrong data always leads to a full backup, because its cause can have affected any key of the chain.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import Struct, structs

from bkctl.backup.incremental.content_digests import read_contents
from bkctl.backup.request import BackupRequest
from bkctl.codec.tso import describe_ts, end_of_millisecond, format_ts, physical_ms
from bkctl.errors import CorruptionError, StorageError, UsageError
from bkctl.keys import ALL_KEYS, KeyRange, KeySet
from bkctl.repository.backupmeta.authenticated_meta import Trust
from bkctl.repository.backupmeta.covered_keys import ContentDigest
from bkctl.repository.catalog.entries.summary import BackupState, BackupSummary
from bkctl.repository.catalog.listing import Catalog, read_catalog
from bkctl.repository.catalog.loaded_chain import load_chain
from bkctl.repository.catalog.restorability.restore_checks import RestoreChecks
from bkctl.repository.read.base_chain import BaseChain, load_base_chain
from bkctl.source.model.base import BaseBackup
from bkctl.source.model.scope import Scope
from bkctl.storage.base import NotFoundError, Storage
from bkctl.store.datadir.store_ident import API_NAMES, API_V1, has_plain_keys
from bkctl.user_data import private_key

_MOST_JITTER_SECONDS = 90 * 60
# A scheduled job may start early by this fraction of its time range. For a day, that is 72 minutes,
# which includes the change to daylight saving time.
_SLACK_DIVISOR = 20


class BackupIdentity(Struct, frozen=True):
    """The identity of the data in a backup: its cluster, store, mode and key range.

    An ID is 0 if it is unknown. `mode` is txn or raw, and `cf` is the column family of RawKV data.
    `key_check` identifies the encryption key. `tables` is the table filter, or empty without one.
    These two and `api_version` must be the same throughout a backup chain. `is_plaintext_intended`
    means that the user has turned encryption off, and has not merely omitted the key.
    `known_keys` identify all keys that the user has specified. `is_only_store` means that the store
    is known to be its cluster's only one.
    """

    store_id: int
    cluster_id: int
    window: KeyRange
    mode: str = "txn"
    cf: str = ""
    api_version: int = API_V1
    key_check: str = ""
    tables: str = ""
    is_plaintext_intended: bool = False
    known_keys: tuple[str, ...] = ()
    is_only_store: bool = False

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
    kept: str = "",
    catalog: Catalog | None = None,
) -> BaseBackup:
    """Choose the earlier backup (the base) that an incremental backup up to `end_ts` builds on.

    `subject` identifies the data to back up. `nothing` is the digest of an empty key range, and is
    needed only for RawKV data without timestamps.

    The result has an empty name if a full backup must be taken instead, for example because:

    - all earlier backups are of other stores, or have another table filter or encryption key;
    - no backup has a recovery point (a time up to which it has all writes) before `end_ts`;
    - the full backup that starts the chain is at least `full_every` seconds old.

    Raise UsageError if the candidates all differ from `subject` in another way, such as mode or
    key range. Also raise it if the newest backup ends at or after `end_ts`.
    """
    if not (subject.store_id or subject.cluster_id):
        return _full("the store has no store ID or cluster ID")
    catalog = _read_catalog(storage, kept, catalog)
    warnings = _key_warnings(catalog, subject)
    related = [each for each in catalog.chains.oldest_first if _is_related(catalog, each, subject)]
    published = [each for each in related if each.is_whole or each.damage]
    same_data = [each for each in published if _find_difference(each, subject) is None]
    if not same_data:
        base = _first_of_chain(storage, catalog, [e for e in related if e.is_whole], subject)
        return _with_warnings(base, *catalog.access_warnings, *warnings)
    checks = RestoreChecks(storage, catalog)
    candidates, problem, is_doubted = _intact_candidates(checks, same_data)
    for backup in candidates:
        _check_is_new(storage, backup, end_ts)
    base = _full(problem)
    if candidates:
        base = _choose_base(checks, subject, candidates, end_ts, full_every, nothing)
    warnings = *catalog.access_warnings_beside(problem), *warnings
    return _with_warnings(base, *warnings, *_damage_warning(problem, base, is_doubted))


def key_warnings_of_full(
    storage: Storage, subject: BackupIdentity, catalog: Catalog | None = None
) -> tuple[str, ...]:
    """Return a warning if a full backup is not encrypted as the earlier backups of its data are."""
    try:
        return _key_warnings(_read_catalog(storage, known=catalog), subject)
    except (StorageError, UsageError):
        return ()  # A full backup needs no other backup, so it need not be able to list them.


def _key_warnings(catalog: Catalog, subject: BackupIdentity) -> tuple[str, ...]:
    """Return a warning if the key of this data's newest backup is unknown, or none is set.

    The second warning is repeated as long as an encrypted backup of this data exists.
    """
    own = [
        each
        for each in catalog.backups
        if each.is_complete and (each.facts.cluster_id or 0) == subject.cluster_id
    ]
    same_data = [
        e for e in own if e.facts.tables == subject.tables and _find_difference(e, subject) is None
    ]
    is_limited = subject.tables or subject.window != ALL_KEYS.span
    if (
        is_limited
        and subject.key_check
        and all(e.facts.key_check != subject.key_check for e in own)
    ):
        # Only their own key would show whether these are of the same data.
        same_data += (each for each in own if each.facts.is_scope_hidden and not each.is_clone)
    same_data.sort(key=lambda each: (each.facts.reach, each.created))
    encrypted = [each for each in same_data if each.facts.key_check]
    if not encrypted or subject.is_plaintext_intended:
        return ()
    if not subject.key_check:
        return (
            f"this backup is not encrypted, unlike {encrypted[-1].name}. Specify --crypter.method "
            "and --crypter.key-file, or confirm it with --crypter.method plaintext",
        )
    if encrypted[-1].facts.key_check in (subject.key_check, *subject.known_keys):
        return ()
    return (
        f"the encryption key is not that of {encrypted[-1].name}, so this backup does not build on "
        "it. If the key was rotated, keep the earlier one as long as its backups; otherwise check "
        "--crypter.key-file",
    )


def _full(reason: str) -> BaseBackup:
    return BaseBackup(0, "", f"a full backup, because {reason}")


def _with_warnings(base: BaseBackup, *warnings: str) -> BaseBackup:
    return structs.replace(base, warnings=(*base.warnings, *warnings))


def _damage_warning(problem: str, base: BaseBackup, is_doubted: bool) -> tuple[str, ...]:
    action = f"continues from the earlier {base.name}" if base.name else "starts a new chain"
    advice = "" if is_doubted else "; check the storage and its cleanup rules"
    message = f"{problem}. This backup therefore {action}{advice}"
    return (message,) if problem else ()


def _intact_candidates(
    checks: RestoreChecks, backups: list[BackupSummary]
) -> tuple[list[BackupSummary], str, bool]:
    """Return (the `backups` that are intact enough to be a base, a description of damage).

    The description concerns the newest backup's chain, and is "" if that chain is intact. A third
    value says whether its data may be wrong, as opposed to corrupt or missing.
    """
    catalog = checks.catalog
    # A backup with an explicit time range may never have had a base.
    linked = [each for each in backups if each.facts.base or not catalog.chains.is_orphan(each)]
    newest = catalog.chains.expected_of(linked or backups)
    chain = list(catalog.chains.ancestry(newest))
    chains = checks.with_files(chain).chains
    if doubt := chains.doubt(newest):
        return [], doubt, True
    if problem := chains.problem(newest):
        backups = [e for e in backups if e in chain or e.facts.end_ts == newest.facts.end_ts]
    intact = (each for each in backups if each.is_whole and not chains.problem(each))
    return [each for each in intact if not chains.doubt(each)], problem, False


def _load_intact(checks: RestoreChecks, backup: BackupSummary) -> BaseChain:
    """Load the chain that ends with `backup`.

    Raise CorruptionError if the metadata or the storage's file listing shows damage.
    """
    chains = checks.with_files(checks.catalog.chains.ancestry(backup)).chains
    if problem := chains.problem(backup):
        raise CorruptionError(problem)
    return load_base_chain(checks.storage, chains.chain_of(backup))


def _first_of_chain(
    storage: Storage, catalog: Catalog, others: list[BackupSummary], subject: BackupIdentity
) -> BaseBackup:
    """Choose a full backup, because the existing backups (`others`) contain different data."""
    own = [each for each in others if each.facts.cluster_id in (None, subject.cluster_id)]
    is_of_cluster = subject.is_only_store or not subject.store_id
    if is_of_cluster and any(_find_difference_on_any_store(e, subject) is None for e in own):
        return _full("the cluster's stores have changed")
    if unfit := [each for each in own if not _is_of_other_store(each, subject)]:
        raise _no_base_error(storage, unfit, subject)
    if others and not own:
        return _full("the cluster is new")
    kind = _describe_missing_kind(catalog, subject)
    return _full(f"there is no earlier backup{kind} to build on")


def _check_is_new(storage: Storage, backup: BackupSummary, end_ts: int) -> None:
    """Raise UsageError if `backup` already contains all commits up to `end_ts`."""
    found_end, through = backup.facts.end_ts or 0, backup.facts.through
    if found_end < end_ts or (through is not None and through < end_ts):
        return
    raise UsageError(
        f"{storage.url}: nothing to back up: backup {backup.name} already ends at "
        f"{describe_ts(found_end)}, which is not before --end-ts {describe_ts(end_ts)}; "
        "specify a later --end-ts"
    )


def _choose_base(
    checks: RestoreChecks,
    subject: BackupIdentity,
    candidates: list[BackupSummary],
    end_ts: int,
    full_every: int | None,
    nothing: bytes | None,
) -> BaseBackup:
    """Choose the newest usable backup among `candidates` as the base of an incremental backup.

    If a full backup must be taken instead, the result has an empty name and gives the reason.
    """
    storage, chains = checks.storage, checks.catalog.chains
    reason = f"the end timestamp of {candidates[-1].name} was in the future when it was taken"
    if candidates[-1].facts.end_ts == end_ts:
        reason = (
            f"{candidates[-1].name} has the same end timestamp and may be missing earlier writes"
        )
    remaining = {backup.name for backup in candidates if (backup.facts.end_ts or 0) < end_ts}
    damage = warning = ""
    for found in chains.newest_first(lambda backup: backup.name in remaining):
        root = chains.chain_of(found)[0]
        age = (physical_ms(end_ts) - physical_ms(root.facts.end_ts or 0)) / 1000
        interval = (physical_ms(end_ts) - physical_ms(found.facts.end_ts or 0)) / 1000
        if full_every is not None and age + _jitter(full_every, interval) >= full_every:
            reason = f"the last full backup, {root.name}, has reached the age of --full-every"
            break
        try:
            loaded = _load_intact(checks, found)
            contents = () if nothing is None else read_contents(storage, loaded, nothing)
        except CorruptionError as e:
            reason = damage = str(e)
            break
        if not _usable_keys(loaded, subject, found.facts.end_ts or 0):
            has_keys = loaded.complete_keys & KeySet.of([subject.window])
            problem = "may be missing writes" if has_keys else "covers none of these keys"
            reason = f"{found.name} {problem}"
            warning = f"{reason}. This backup therefore starts a new chain"
            continue
        if nothing is not None and not contents:
            reason = f"{found.name} has no digests of its key-value pairs to compare with"
            break
        return _create_base(found, loaded, contents)
    base = _with_reached(storage, _full(reason), candidates)
    if warning and not damage:
        return _with_warnings(base, warning)
    return _with_warnings(base, *_damage_warning(damage, base, is_doubted=False))


def _jitter(full_every: int, interval: float) -> float:
    """Return the seconds by which a backup may be early for --full-every, and still be a full one.

    That covers cron's delays and a change of the clocks, but never selects the backup before it.
    """
    return min(_MOST_JITTER_SECONDS, full_every / 20, interval / 2)


def with_reached(storage: Storage, subject: BackupIdentity, base: BaseBackup) -> BaseBackup:
    """Record in a copy of `base` the latest timestamp that the cluster is known to have passed.

    The timestamp comes from earlier backups of the same data (`subject`), and is stored in the
    field `reached`. It lets a backup claim to be complete up to that time without trusting this
    machine's clock.
    """
    same = [
        backup
        for backup in _read_catalog(storage).backups
        if backup.is_whole
        and backup.facts.trust is not Trust.PUBLIC
        and backup.facts.tables in ("", subject.tables)
        and _find_difference(backup, subject) is None
    ]
    return _with_reached(storage, base, same) if same else base


def _with_reached(storage: Storage, base: BaseBackup, same: Sequence[BackupSummary]) -> BaseBackup:
    """Return a copy of `base` with `reached` set to the latest timestamp seen by earlier backups.

    `same` are the earlier backups of the same data. They prove that the cluster's time has passed
    that timestamp, even if GC has since removed the newest commits from the store.
    """
    latest = max(same, key=_reached)
    try:
        lineages = load_chain(storage, [latest]).links[0].lineages
    except CorruptionError:
        return base  # A corrupt backup proves nothing, and must not prevent a new one.
    return structs.replace(base, lineages=lineages, reached=_reached(latest))


def _reached(backup: BackupSummary) -> int:
    return min(backup.facts.through or 0, backup.facts.end_ts or 0)


def _create_base(
    found: BackupSummary, chain: BaseChain, contents: tuple[ContentDigest, ...] = ()
) -> BaseBackup:
    end_ts = found.facts.end_ts or 0
    return BaseBackup(
        end_ts,
        found.name,
        f"builds on {found.name}",
        covered_keys=chain.complete_keys,
        through=chain.through,
        chain=chain,
        lineages=chain.last.lineages,
        sums=chain.last.contents,
        contents=contents,
        sha256=found.facts.sha256,
    )


def _usable_keys(chain: BaseChain, subject: BackupIdentity, end_ts: int) -> KeySet:
    """Return the keys that earlier backups cover, so that only their changes need a backup."""
    window = KeySet.of([subject.window])
    if not subject.has_plain_keys:
        # The comparison also finds the writes that the base is missing.
        return chain.complete_keys & window
    return chain.complete_keys & chain.through.since(end_ts) & window


def find_base_of_window(
    storage: Storage,
    subject: BackupIdentity,
    request: BackupRequest,
    scope: Scope,
    kept: str = "",
    catalog: Catalog | None = None,
) -> BaseBackup:
    """Find the base of an incremental backup whose start timestamp the user specified.

    The base is the backup that ends at the timestamp that `_meant_start` returns. If there is no
    usable one, the result has an empty name: a full backup if the start is relative or has moved,
    and otherwise the time range as it was specified.

    If that backup is damaged or has another key, the result starts earlier, so that the new backup
    can be restored.
    """
    catalog = _read_catalog(storage, kept, catalog)
    warnings = catalog.access_warnings + _key_warnings(catalog, subject)
    same_data = [
        backup
        for backup in catalog.chains.oldest_first
        if (backup.is_whole or backup.damage)
        and not backup.is_unadopted
        and backup.facts.tables == subject.tables
        and _find_difference(backup, subject) is None
        and (backup.facts.base or not catalog.chains.is_orphan(backup))
    ]
    start_ts = scope.start_ts
    slack = (scope.end_ts - start_ts) // _SLACK_DIVISOR if request.start_by_clock else None
    ends = [each.facts.end_ts or 0 for each in same_data]
    end_ts = _meant_start(ends, scope, slack) if request.start_is_time else start_ts
    is_exact = slack is None and end_ts == start_ts
    readable = [each for each in same_data if _fits_key(catalog, each, subject)]
    base, problem, is_doubted = BaseBackup(start_ts, "", ""), "", False
    if any(each.facts.end_ts == end_ts for each in readable):
        first_ts = end_ts if is_exact else 0
        ending = [each for each in readable if first_ts <= (each.facts.end_ts or 0) <= end_ts]
        found, problem, is_doubted = _newest_intact(
            RestoreChecks(storage, catalog), ending, subject
        )
        base = found or base
    elif other := next((each for each in same_data if each.facts.end_ts == end_ts), None):
        base = _full(f"the chain of {other.name} has another encryption key")
        return _with_warnings(base, *(warnings or (f"this is {base.note}",)))
    if not (base.name or problem):
        problem = _unreadable_base(catalog, start_ts, slack)
    if not base.name and (problem or not is_exact):
        base = _full(problem or "there is no earlier backup to build on")
    elif not base.name:
        warnings += (
            f"no complete backup of this data ends at --start-ts {describe_ts(start_ts)}, so this "
            "incremental backup has no base and cannot be restored alone; use --incremental "
            "instead of --start-ts to continue from the newest backup",
        )
    elif base.start_ts != start_ts:
        moved = f", and starts at its end instead of --start-ts {format_ts(start_ts)}"
        base = structs.replace(base, note=base.note + moved)
    return _with_warnings(base, *warnings, *_damage_warning(problem, base, is_doubted))


def _meant_start(ends: Sequence[int], scope: Scope, slack: int | None) -> int:
    """Return the one of the backups' `ends` that a start time means, or else that time.

    A calendar time, which has no `slack`, means the newest end if that is not later. A relative
    time means the last end before it, or a nearer one at most `slack` (a difference of TSOs) after
    it, because a job can start early. If the chain is younger, it means the chain's newest end.
    """
    start_ts = scope.start_ts
    if slack is None:
        newest = max(ends, default=start_ts)
        return newest if newest <= min(end_of_millisecond(start_ts), scope.end_ts) else start_ts
    newest = max((ts for ts in ends if ts < scope.end_ts), default=start_ts)
    near_enough = (ts for ts in ends if ts <= start_ts + slack)
    return min(near_enough, key=lambda ts: (abs(ts - start_ts), ts), default=newest)


def _newest_intact(
    checks: RestoreChecks, backups: list[BackupSummary], subject: BackupIdentity
) -> tuple[BaseBackup | None, str, bool]:
    """Return the newest of `backups` that can be a base, and the rest as `_intact_candidates`."""
    candidates, problem, is_doubted = _intact_candidates(checks, backups)
    for found in checks.catalog.chains.newest_first(candidates.__contains__)[:1]:
        try:
            loaded = _load_intact(checks, found)
        except CorruptionError as e:
            return None, str(e), False
        if _usable_keys(loaded, subject, found.facts.end_ts or 0):
            return _create_base(found, loaded), problem, is_doubted
    return None, problem, is_doubted


def _unreadable_base(catalog: Catalog, start_ts: int, slack: int | None) -> str:
    """Describe an unreadable backup that may be the base at `start_ts`, or return ""."""
    for backup in catalog.backups:
        end_ts = backup.facts.end_ts or start_ts
        may_fit = end_ts == start_ts if slack is None else end_ts <= start_ts + slack
        if backup.state is BackupState.UNREADABLE and may_fit:
            return catalog.chains.access_problem(backup)
    return ""


def find_unfinished(
    storage: Storage, subject: BackupIdentity, start_ts: int, name: str | None = None
) -> BackupSummary | None:
    """Return the most recently started incomplete backup that a run can resume, or None.

    It must be of the data that `subject` identifies, and start at `start_ts`. With `name`, return
    the incomplete backup of that name, whatever data it contains.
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


def _read_catalog(storage: Storage, kept: str = "", known: Catalog | None = None) -> Catalog:
    """Read the repository's list of backups, which is empty if the repository does not exist.

    `kept` names the base of a backup that is being resumed. Damage recorded for that base's chain
    is ignored, so that the same base is selected again. `known` saves the read.
    """
    try:
        catalog = known or read_catalog(storage, fills_cache=True, trusts_cache=True)
    except NotFoundError:
        return Catalog.of(storage.url, ())  # The first backup creates the repository.
    catalog = catalog.without_suspects()
    for backup in catalog.backups:
        if kept and backup.name == kept:
            chain = catalog.chains.ancestry(backup)
            return catalog.updated(structs.replace(each, findings=()) for each in chain)
    return catalog


def _start_order(backup: BackupSummary) -> tuple[str, str]:
    return backup.claim.started_at if backup.claim else "", backup.name


def _is_related(catalog: Catalog, backup: BackupSummary, subject: BackupIdentity) -> bool:
    """Return whether `backup` has the table filter and the encryption key of `subject`."""
    facts = backup.facts
    has_same_settings = (facts.tables, facts.key_check) == (subject.tables, subject.key_check)
    is_foreign = backup.is_clone or backup.is_unadopted
    return has_same_settings and not is_foreign and _fits_key(catalog, backup, subject)


def _fits_key(catalog: Catalog, backup: BackupSummary, subject: BackupIdentity) -> bool:
    """Return whether the key of `subject` is that of `backup`, and decrypts its bases."""
    facts = backup.facts
    is_same = facts.key_check == subject.key_check and facts.trust is not Trust.PUBLIC
    return is_same and catalog.chains.key_of(backup) in ("", subject.key_check)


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
    if backup.is_clone:
        return "is of a clone"
    if facts.mode != subject.mode:
        return "holds raw data" if facts.mode == "raw" else "holds transactional data"
    if (facts.store_id or 0) != subject.store_id or (facts.cluster_id or 0) != subject.cluster_id:
        theirs = _name_source(facts.store_id, facts.cluster_id)
        return f"is of {theirs}, and this is {_name_source(subject.store_id, subject.cluster_id)}"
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


def _find_difference_on_any_store(backup: BackupSummary, subject: BackupIdentity) -> str | None:
    """Do as `_find_difference`, but accept any stores of the same cluster."""
    if not subject.cluster_id:
        return _find_difference(backup, subject)
    return _find_difference(backup, structs.replace(subject, store_id=backup.facts.store_id or 0))


def _name_source(store_id: int | None, cluster_id: int | None) -> str:
    cluster = f"cluster {cluster_id}" if cluster_id else "an unknown cluster"
    return f"store {store_id} of {cluster}" if store_id else cluster


def _no_base_error(
    storage: Storage, complete: list[BackupSummary], subject: BackupIdentity
) -> UsageError:
    newest = max(complete, key=lambda backup: (backup.facts.end_ts or 0, backup.name))
    how_it_differs = _find_difference_on_any_store(newest, subject) or (
        f"is of several stores, but this command reads only store {subject.store_id}, which does "
        "not appear to be the cluster's only one. Check that --db names all stores"
    )
    return UsageError(
        f"{storage.url}: no backup can be the base of this incremental backup: {newest.name} "
        f"{how_it_differs}. To start a new chain, run the command once without --incremental and "
        "--full-every (if they are configured, add --ignore-setting incremental,full-every), or "
        "specify another --storage"
    )


def _format_range(window: KeyRange) -> str:
    if not window.start_key and not window.end_key:
        return "the entire key range"
    return f"[{private_key(window.start_key)}, {private_key(window.end_key)})"
