"""Opens the stores of a cluster although some of them are corrupt.

A store takes part in replica selection if its Raft log and its Region records can be read. A store
without them is opened alone, as a last resort whose rows are all uncertain. A store that cannot be
opened at all is left out. So is a store with a file that the user may not read: nothing of it is
salvaged, because it may be intact.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from itertools import permutations
from pathlib import Path
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from bkctl.cluster.raft_apply.replica_status import ReplicaStatus
from bkctl.cluster.replayed_store import RaftSource
from bkctl.cluster.replica_selection import Election, check_idents
from bkctl.cluster.stores import Stores, combined_store_options, no_raft_log, open_stores
from bkctl.errors import AccessError, CorruptionError, SourceError
from bkctl.store.datadir.damage import UncertainKeys
from bkctl.store.datadir.raft_log_mode import RaftLogMode
from bkctl.store.datadir.store_ident import StoreIdent
from bkctl.store.open_store import SourceOptions

Check = Callable[[RaftSource], None]
"""Raises CorruptionError if an open store must not be read."""
_UNREADABLE = (CorruptionError, SourceError)


class LeftOut(Struct, frozen=True):
    """A store that cannot be opened, with the error message.

    `is_denied` says that the cause is a missing permission, and not damage.
    """

    path: Path
    error: str
    is_denied: bool = False


class SalvagedStores(Stores):
    """Local stores that were opened in salvage mode.

    `own` lists the same stores as `sources`. The first `elected` of them took part in replica
    selection, and the others are the last resort, the most recently written first. `left_out` are
    the stores that cannot be opened.
    """

    def __init__(
        self, chosen: Stores, last_resort: Sequence[RaftSource], left_out: Sequence[LeftOut]
    ) -> None:
        """Combine the stores among which replicas were selected with the other stores."""
        super().__init__(
            (*chosen.sources, *last_resort), chosen.choices, allow_minority=chosen.allow_minority
        )
        self.own = tuple(each for each in self.sources if isinstance(each, RaftSource))
        self.elected = len(chosen.sources)
        self.left_out = tuple(left_out)
        self.regions = chosen.regions

    @property
    def is_several(self) -> bool:
        """Whether several stores were specified, even if only one of them is open."""
        return len(self.sources) + len(self.left_out) > 1

    @property
    def ident(self) -> StoreIdent:
        """The store's identity; for several stores, the cluster ID with store ID 0."""
        known = next((each for each in self.sources if each.ident.cluster_id), self.first)
        return replace(known.ident, store_id=0) if self.is_several else known.ident

    @property
    def replica_statuses(self) -> tuple[ReplicaStatus, ...]:
        """The status of each replica on the store, or an empty tuple for several stores."""
        return () if self.is_several else self.first.replica_statuses


class NoStoreError(CorruptionError):
    """None of several stores can be opened."""


class _UnelectableError(Exception):
    """The store at position `number` cannot take part in replica selection, because of `error`."""

    def __init__(self, number: int, error: Exception) -> None:
        super().__init__(number, error)
        self.number, self.error = number, error


def open_salvaged_stores(
    options: Sequence[SourceOptions],
    is_cancelled: Callable[[], bool],
    check: Check,
    *,
    chooses: bool,
    allow_minority: bool,
) -> SalvagedStores:
    """Open whatever can be opened of the stores, whose `options` must have `salvages` set.

    Raise the errors of `open_stores` for a single store, and NoStoreError if none of several stores
    can be opened.
    """
    if len(options) == 1:
        return _open_one(options[0], is_cancelled, check, chooses, allow_minority)
    electable = combined_store_options(options)
    rejected: list[tuple[SourceOptions, Exception]] = []
    while True:
        try:
            chosen = _elect(electable, is_cancelled, check, allow_minority)
            break
        except _UnelectableError as e:
            # The other stores may have applied entries on the strength of this store's vote.
            rejected.append((electable.pop(e.number), e.error))
    with ExitStack() as stack:
        stack.callback(chosen.close)
        last_resort, left_out = [], []
        for each, error in rejected:
            if isinstance(error, AccessError):
                left_out.append(LeftOut(each.path, str(error), is_denied=True))
                continue
            try:
                last_resort.append(
                    stack.enter_context(_open_alone(each, error, is_cancelled, check))
                )
            except _UNREADABLE:
                left_out.append(LeftOut(each.path, str(error)))
        if not (chosen.sources or last_resort):
            refuse_denied(left_out)
            raise NoStoreError(
                f"none of the {len(options)} stores can be opened: {left_out[0].error}"
            )
        last_resort.sort(key=lambda source: source.written_at, reverse=True)
        stores = SalvagedStores(chosen, last_resort, left_out)
        check_idents([each.ident for each in stores.own if each.ident.cluster_id])
        stack.pop_all()
    return stores


def refuse_denied(left_out: Sequence[LeftOut]) -> None:
    """Raise AccessError if a store was left out for lack of permission.

    Call this if the other stores are not enough, so that no key is given up that may be intact.
    """
    for store in left_out:
        if store.is_denied:
            raise AccessError(store.error)


def _open_one(
    options: SourceOptions,
    is_cancelled: Callable[[], bool],
    check: Check,
    chooses: bool,
    allow_minority: bool,
) -> SalvagedStores:
    try:
        with ExitStack() as stack:
            stores = open_stores(
                [options], is_cancelled, chooses=chooses, allow_minority=allow_minority
            )
            source = stack.enter_context(stores.own[0])
            check(source)
            if options.rebuilds and source.damage.uncertain:
                _require_region_records(source)
            found = SalvagedStores(stores, (), ())
            stack.pop_all()
    except _UNREADABLE as e:
        if not options.rebuilds:
            raise
        alone = _open_alone(options, e, is_cancelled, check)
        return SalvagedStores(Stores((), {}, allow_minority=allow_minority), [alone], ())
    return found


def _elect(
    options: Sequence[SourceOptions],
    is_cancelled: Callable[[], bool],
    check: Check,
    allow_minority: bool,
) -> Stores:
    """Open the stores and select replicas; raise _UnelectableError for the first that fails."""

    def each(ask: Callable[[int], Any], numbers: Sequence[int]) -> list[Any]:
        answers = []
        for number in numbers:
            with _blaming(number):
                answers.append(ask(number))
        return answers

    numbers = range(len(options))
    with ExitStack() as opened:
        sources: list[RaftSource] = each(
            lambda n: opened.enter_context(RaftSource(options[n], is_cancelled, is_led=True)),
            numbers,
        )
        replayers, replays = [], [opened.enter_context(ExitStack()) for _ in sources]
        for number, source in enumerate(sources):
            with _blaming(number):
                if (replayer := replays[number].enter_context(source.replaying())) is None:
                    raise no_raft_log(source.path)
                replayers.append(replayer)
        for (number, borrower), (_, lender) in permutations(enumerate(replayers), 2):
            with _blaming(number):
                borrower.borrow_from(lender)
        choices = Election(replayers, allow_minority=allow_minority, each=each).hold()
        for number, source in enumerate(sources):
            with _blaming(number):
                replays[number].close()
                source.finish_opening()
                check(source)
                _require_region_records(source)
        opened.pop_all()
    return Stores(sources, choices, allow_minority=allow_minority)


@contextmanager
def _blaming(number: int) -> Iterator[None]:
    try:
        yield
    except (*_UNREADABLE, AccessError) as e:
        raise _UnelectableError(number, e) from e


def _require_region_records(source: RaftSource) -> None:
    """Raise CorruptionError if damage has left a store without Region records."""
    if source.damage.uncertain and not source.has_region_records():
        raise CorruptionError(f"{source.path}: the store's Region records are lost")


def _open_alone(
    options: SourceOptions, why: Exception, is_cancelled: Callable[[], bool], check: Check
) -> RaftSource:
    """Open only a store's KV RocksDB, and mark all of its keys as uncertain because of `why`."""
    with ExitStack() as stack:
        ignoring = replace(options, raft_log=RaftLogMode.IGNORE)
        source = stack.enter_context(RaftSource(ignoring, is_cancelled))
        check(source)
        source.require("default")
        stack.pop_all()
    cause = str(why).partition("; ")[0]
    source.damage.uncertain.append(
        UncertainKeys(
            f"{cause}; the store is read without its Raft log and Region records, so recent writes "
            "may be missing, and rows that were deleted or moved to another store can reappear"
        )
    )
    return source
