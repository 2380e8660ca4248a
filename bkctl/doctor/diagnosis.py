"""Find the backup that saves the most data with the fewest options, by trying backups in turn.

    1. no rescue option; damage is repaired from other replicas, if there are any
    2. `--skip-damaged`, with `--recovery rebuild` if a store needs it
    3. the same with fewer stores, if the stores cannot be read together
    4. `--recovery rebuild` for the keys that are still lost, if other files have rows among them

A step that the store checks rule out is skipped. Every trial accepts gaps, and that option is
dropped afterwards if there were none. `--allow-minority` changes which Raft entries are applied, so
a trial has it only if it is needed. Every trial of several stores compares their replicas, and
`--compare-replicas` is dropped afterwards if they agree.

A store that the user may not read is left out. It may be intact, so a backup without it is
recommended only if that backup is complete. Disks from before an unsafe recovery are left out
before any trial, because a trial without a damaged survivor would find them complete.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

from msgspec import Struct
from msgspec.structs import replace

from bkctl.doctor.store_check import StoreCheck
from bkctl.doctor.trial import Trial
from bkctl.raft.histories import Disk, Histories
from bkctl.store.datadir.store_ident import StoreIdent


class Rescue(Struct, frozen=True):
    """A candidate backup that doctor can try and recommend: the stores to read, and its options.

    - `ignores_regions`: whether all keys are read as one range (`--region-map none`).
    - `waits_for_locks`: whether locks of running transactions have to be waited for.
    - `plans_only`: whether its trial stops before the scan.
    - `end_ts`: its --end-ts, if this machine's clock is behind the last commit.
    """

    stores: tuple[StoreCheck, ...]
    skips_damaged: bool = False
    rebuilds: bool = False
    is_raw: bool = False
    ignores_regions: bool = False
    allows_minority: bool = False
    allows_gaps: bool = True
    waits_for_locks: bool = False
    plans_only: bool = False
    compares_replicas: bool = False
    end_ts: int | None = None


class Diagnosis(Struct, frozen=True):
    """The findings for a set of stores.

    - `rescue`: the backup that saves the most, or None if no backup saves anything.
    - `trial`: the outcome of that backup, or of the failed one that explains `reason`.
    - `reason`: why `rescue` is None.
    - `notes`: further facts that the user should know before running the backup.
    """

    stores: tuple[StoreCheck, ...]
    rescue: Rescue | None
    trial: Trial
    reason: str = ""
    notes: tuple[str, ...] = ()

    @property
    def current(self) -> tuple[StoreCheck, ...]:
        """The stores that no unsafe recovery has removed from the cluster."""
        return tuple(store for store in self.stores if not store.is_outdated)

    @property
    def is_only_denied(self) -> bool:
        """Whether missing read permission on some stores is the only problem."""
        return any(store.is_denied for store in self.stores) and all(
            store.is_denied or store.state == "ok" for store in self.current
        )

    @property
    def awaits_access(self) -> bool:
        """Whether no backup is recommended, because read permission on a store is missing."""
        return self.rescue is None and any(store.is_denied for store in self.stores)

    @property
    def expected_exit_code(self) -> int | None:
        """The backup's exit code, or None if there is no backup or it depends on locks that end."""
        return None if self.rescue is None or self.rescue.waits_for_locks else self.trial.exit_code

    @property
    def is_well(self) -> bool:
        """Whether no store is damaged, and together they have all of the cluster's data."""
        return (
            self.rescue is not None
            and not self.rescue.skips_damaged
            and self.trial.is_complete
            and not self.trial.replicas_differ
            and all(store.state == "ok" for store in self.current)
        )


def diagnose(stores: Sequence[StoreCheck], try_out: Callable[[Rescue], Trial]) -> Diagnosis:
    """Select the best backup of the checked `stores`; `try_out` runs a trial backup.

    Raise RivalHistoriesError if the stores are of two histories, and either may be current.
    """
    outdated = _find_outdated(stores)
    checked = [replace(each, statuses=(), is_outdated=each.ident in outdated) for each in stores]
    found = _diagnose_allowed(tuple(each for each in checked if not each.is_outdated), try_out)
    if not outdated:
        return found
    current = iter(found.stores)
    return replace(found, stores=tuple(e if e.is_outdated else next(current) for e in checked))


def _find_outdated(stores: Sequence[StoreCheck]) -> set[StoreIdent]:
    """Return the identities of the stores that an unsafe recovery has removed."""
    readable = [store for store in stores if not store.error]
    outdated: set[StoreIdent] = set()
    if _obstacle(stores, readable):
        return outdated
    while True:
        disks = {
            Disk(store.options.path, store.ident, store.is_running): store.statuses
            for store in readable
            if store.ident and store.ident.store_id and store.ident not in outdated
        }
        histories = Histories(list(disks), list(disks.values()))
        if not histories.old:
            histories.refuse_rivals()
            return outdated
        outdated |= {each.disk.ident for each in histories.old}


def _diagnose_allowed(
    checked: tuple[StoreCheck, ...], try_out: Callable[[Rescue], Trial]
) -> Diagnosis:
    denied = [store for store in checked if store.is_denied]
    if not denied:
        return _diagnose(checked, try_out)
    if others := tuple(store for store in checked if not store.is_denied):
        found = _diagnose(others, try_out)
        if found.rescue is not None and found.trial.is_complete:
            notes = (
                f"the command leaves out {store.options.path}, because this user may not read it"
                for store in denied
            )
            return replace(found, stores=checked, notes=(*notes, *found.notes))
    return Diagnosis(checked, None, Trial(), denied[0].error)


def _diagnose(checked: tuple[StoreCheck, ...], try_out: Callable[[Rescue], Trial]) -> Diagnosis:
    readable = tuple(store for store in checked if not store.error)
    if reason := _obstacle(checked, readable):
        return Diagnosis(checked, None, Trial(), reason)
    is_intact = all(store.state == "ok" for store in checked)
    tried: list[tuple[Rescue, Trial]] = []
    for candidate in _candidates(checked):
        rescue, trial = _try(candidate, try_out, is_last=is_intact or candidate.skips_damaged)
        tried.append((rescue, trial))
        # If damage has cost a quorum, only --skip-damaged reports the keys that are in doubt.
        if not trial.error and (trial.is_complete or is_intact or rescue.skips_damaged):
            break
    published = [(rescue, trial) for rescue, trial in tried if not trial.error]
    if not published:
        trial = next(trial for rescue, trial in tried if rescue.skips_damaged)
        return Diagnosis(checked, None, trial, trial.error)
    rescue, trial = published[-1]
    # From intact stores, --skip-damaged only gives up the locked keys, which can be resolved.
    is_only_locked = published[0][0].waits_for_locks and not any(
        store.is_corrupt or (not store.error and store.state != "ok") for store in checked
    )
    if is_only_locked or _missing(published[0][1]) == _missing(trial):
        rescue, trial = published[0]
    notes: tuple[str, ...] = ()
    if trial.lost and not rescue.rebuilds and any(each.has_lost_records for each in rescue.stores):
        wider, wider_trial = _try(replace(rescue, rebuilds=True), try_out, is_last=True)
        if not wider_trial.error and (more := wider_trial.total_kvs - trial.total_kvs) > 0:
            rescue, trial = wider, wider_trial
            notes += (
                f"--recovery rebuild adds {more:,} keys that may be outdated or deleted; omit that "
                "option to leave them out",
            )
    if trial.lost and not trial.total_kvs:
        return Diagnosis(checked, None, trial, f"no key is readable: {trial.lost[0].reason}")
    notes += tuple(_notes(checked, rescue, tried[0][1].error if is_intact else ""))
    notes += () if trial.outcome is None else trial.outcome.notes
    if trial.comparison_error:
        notes += (f"the replicas could not be compared: {trial.comparison_error}",)
    if trial.rows is not None and trial.rows.errors:
        notes += (f"not all rows could be checked: {trial.rows.errors[0]}",)
    rescue = replace(
        rescue,
        stores=_with_differences(rescue.stores, trial),
        allows_gaps=bool(trial.uncovered),
        compares_replicas=trial.replicas_differ,
    )
    return Diagnosis(_with_differences(checked, trial), rescue, trial, notes=notes)


def _with_differences(stores: Sequence[StoreCheck], trial: Trial) -> tuple[StoreCheck, ...]:
    """Return the store checks, marking as damaged each store that other replicas contradict."""
    damaged = {} if trial.replicas is None else trial.replicas.damaged_stores
    return tuple(
        replace(store, damage=(*store.damage, damaged[store.ident.store_id]))
        if store.ident is not None and store.ident.store_id in damaged
        else store
        for store in stores
    )


def _try(
    rescue: Rescue, try_out: Callable[[Rescue], Trial], *, is_last: bool
) -> tuple[Rescue, Trial]:
    """Try a backup, and return (`rescue` with any further options it needs, the trial's outcome).

    It waits for locks if only those of a running TiKV made it fail. If a Raft quorum is missing and
    an incomplete backup is acceptable (`is_last`), it is tried again with `--allow-minority`.
    """
    trial = try_out(rescue)
    if is_last and trial.needs_minority and not rescue.allows_minority:
        rescue = replace(rescue, allows_minority=True)
        trial = try_out(rescue)
    if trial.needed_end_ts:
        rescue = replace(rescue, end_ts=trial.needed_end_ts)
        trial = try_out(rescue)
    if trial.is_only_locked and (trial.running or any(e.is_running for e in rescue.stores)):
        return replace(rescue, waits_for_locks=True), replace(trial, error="")
    return rescue, trial


def _missing(trial: Trial) -> object:
    return trial.lost, trial.uncertain, trial.uncovered, trial.minority


def _obstacle(checked: Sequence[StoreCheck], readable: Sequence[StoreCheck]) -> str:
    """Return why no backup of the stores is worth trying, or ""."""
    if not readable:
        more = ", and no other store can be opened either" if len(checked) > 1 else ""
        return checked[0].error + more
    idents = [store.ident for store in readable if store.ident and store.ident.store_id]
    if len(clusters := sorted({ident.cluster_id for ident in idents})) > 1:
        return (
            f"the stores belong to different clusters ({', '.join(map(str, clusters))}); run "
            "bkctl doctor with the stores of one cluster"
        )
    ids = [ident.store_id for ident in idents]
    if twice := next((each for each in ids if ids.count(each) > 1), 0):
        return f"store {twice} is specified twice; run bkctl doctor with one copy of each store"
    return ""


def _candidates(checked: tuple[StoreCheck, ...]) -> Iterator[Rescue]:
    """Yield the backups to try, in order of preference.

    A backup without rescue options comes first, then `--skip-damaged` with ever fewer stores.
    """
    readable = tuple(store for store in checked if not store.error)
    is_raw = any(store.has_raw_pairs for store in readable) and not any(
        store.has_transactions for store in readable
    )

    def plain(stores: tuple[StoreCheck, ...]) -> Rescue:
        return Rescue(
            stores,
            is_raw=is_raw,
            ignores_regions=len(stores) == 1
            and not (stores[0].has_regions or stores[0].needs_rebuild),
            allows_minority=len(stores) == 1 and stores[0].has_peers,
            compares_replicas=len(stores) > 1,
        )

    unbuilt = tuple(store for store in readable if not store.needs_rebuild)
    if len(unbuilt) > 1 or (unbuilt and unbuilt[0].state == "ok"):
        yield plain(unbuilt)
    by_promise = sorted(readable, key=lambda each: (each.state != "ok", -each.written_at))
    groups = [
        checked,
        readable,
        unbuilt,
        tuple(store for store in readable if store.state == "ok"),
        *((store,) for store in by_promise),
    ]
    for stores in dict.fromkeys(filter(None, groups)):
        rebuilds = any(store.needs_rebuild for store in stores)
        yield replace(plain(stores), skips_damaged=True, rebuilds=rebuilds)


def _notes(checked: Sequence[StoreCheck], rescue: Rescue, plain_error: str) -> Iterator[str]:
    if plain_error:
        yield f"a backup without --skip-damaged fails: {plain_error}"
    for store in checked:
        if store not in rescue.stores:
            why = (
                "it cannot be opened"
                if store.error
                else "it cannot be read together with the others"
                if rescue.skips_damaged
                else "it adds nothing to the other stores"
            )
            yield f"the command leaves out {store.options.path}, because {why}"
    if rescue.end_ts:
        yield "the command has --end-ts, because the last commits are ahead of this machine's clock"
    if rescue.ignores_regions and not rescue.is_raw:
        yield "the store has no Region metadata, so all of its keys are read"
    if not rescue.is_raw and any(store.has_raw_pairs for store in rescue.stores):
        yield "the stores may also have RawKV data; to save it, run the command again with --raw"
