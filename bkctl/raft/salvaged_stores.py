"""Opens the stores of a cluster although some of them are corrupt.

A store takes part in replica selection if its Raft log and its Region records can be read. A store
without them is opened alone, as a last resort whose rows are all uncertain. A store that cannot be
opened at all is left out. So is a store with a file that the user may not read: nothing of it is
salvaged, because it may be intact.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Protocol

from msgspec import Struct
from msgspec.structs import replace

from bkctl.errors import AccessError, CorruptionError, SourceError, StoreReadError, problem_of
from bkctl.raft.open_store import OpenStore
from bkctl.raft.replayed_store import RaftSource
from bkctl.raft.replica_selection import check_idents
from bkctl.raft.stores import Stores, combined_store_options, elect_replicas, open_stores
from bkctl.store.datadir.damage import UncertainKeys
from bkctl.store.datadir.raft_log_mode import RaftLogMode
from bkctl.store.open_store import SourceOptions
from bkctl.store.snapshot.probe_process import StoreCrashError

Check = Callable[[RaftSource], None]
"""Raises CorruptionError if an open store must not be read."""
type Inspection[T] = Callable[[RaftSource, Callable[[], bool]], T]
"""Examines an open store on its own machine, until the second argument returns true.

The function and its result must be picklable.
"""
_UNREADABLE = (CorruptionError, SourceError, StoreReadError)


class LeftOut(Struct, frozen=True):
    """A store that cannot be opened, with the error message.

    `is_denied` says that the cause is a missing permission or the store's host, and not damage.
    """

    path: Path
    error: str
    is_denied: bool = False


class SalvagedStores(Stores):
    """The stores of a damaged cluster, opened to read as much of their data as possible.

    `sources[:elected]` took part in replica selection. The remaining `sources` lack a usable Raft
    log or Region records, and are read only as a last resort, the most recently written first.
    `own` lists the stores on this machine, and `left_out` the stores that cannot be opened.
    """

    def __init__(
        self, chosen: Stores, last_resort: Sequence[OpenStore], left_out: Sequence[LeftOut]
    ) -> None:
        """Combine the stores of a damaged cluster into one backup source.

        `chosen` took part in replica selection, `last_resort` were opened without their Raft logs,
        and `left_out` could not be opened.
        """
        super().__init__(
            (*chosen.sources, *last_resort), chosen.choices, allow_minority=chosen.allow_minority
        )
        self.own = tuple(each for each in self.sources if isinstance(each, RaftSource))
        self.elected = len(chosen.sources)
        self.left_out, self.reported_absent = tuple(left_out), len(left_out)
        self.regions = chosen.regions

    @property
    def prefixes(self) -> list[str]:
        """For each open store, a message prefix that names its machine; "" for a local store."""
        return [""] * len(self.sources)

    def inspect[T](self, inspection: Inspection[T], is_cancelled: Callable[[], bool]) -> list[T]:
        """Return the result of `inspection` for each open store."""
        return [inspection(each, is_cancelled) for each in self.own]

    @property
    def is_several(self) -> bool:
        return super().is_several or bool(self.left_out)


class NoStoreError(CorruptionError):
    """None of several stores can be opened."""


class UnelectableError(Exception):
    """The store at position `number` cannot take part in replica selection, because of `error`."""

    def __init__(self, number: int, error: Exception) -> None:
        super().__init__(number, error)
        self.number, self.error = number, error


class Salvager(Protocol):
    """Opens damaged local or remote stores, which are identified by their index in `paths`."""

    paths: list[Path]

    def elect(self, numbers: Sequence[int]) -> Stores:
        """Open the stores at the indexes `numbers`, and select the replica of each Region.

        Raise UnelectableError for a store that cannot take part.
        """

    def open_alone(self, number: int, why: Exception) -> OpenStore:
        """Open one store without its Raft log, marking all keys as uncertain because of `why`."""

    def combine(
        self, chosen: Stores, last_resort: Sequence[OpenStore], left_out: Sequence[LeftOut]
    ) -> SalvagedStores:
        """Combine the opened stores into one backup source, whose `close` closes them all."""


class _LocalSalvager(Struct):
    paths: list[Path]
    options: Sequence[SourceOptions]
    is_cancelled: Callable[[], bool]
    check: Check
    allow_minority: bool

    def elect(self, numbers: Sequence[int]) -> Stores:
        options = [self.options[number] for number in numbers]
        return _elect(options, self.is_cancelled, self.check, self.allow_minority)

    def open_alone(self, number: int, why: Exception) -> OpenStore:
        return open_alone(self.options[number], problem_of(why), self.is_cancelled, self.check)

    def combine(
        self, chosen: Stores, last_resort: Sequence[OpenStore], left_out: Sequence[LeftOut]
    ) -> SalvagedStores:
        return SalvagedStores(chosen, last_resort, left_out)


def open_salvaged_stores(
    options: Sequence[SourceOptions],
    is_cancelled: Callable[[], bool],
    check: Check,
    *,
    selects_replicas: bool,
    allow_minority: bool,
) -> SalvagedStores:
    """Open as many of the damaged stores as possible; their `options` must have `salvages` set.

    Raise the errors of `open_stores` for a single store, and NoStoreError if none of several stores
    can be opened.
    """
    if len(options) == 1:
        return _open_one(options[0], is_cancelled, check, selects_replicas, allow_minority)
    paths, combined = [each.path for each in options], combined_store_options(options)
    return salvage_stores(_LocalSalvager(paths, combined, is_cancelled, check, allow_minority))


def salvage_stores(salvager: Salvager, unread: Sequence[LeftOut] = ()) -> SalvagedStores:
    """Open as many of several stores as possible; raise NoStoreError if none opens.

    `unread` are further stores, which are already known to be left out.
    """
    paths = salvager.paths
    electable = list(range(len(paths)))
    rejected: list[tuple[int, Exception]] = []
    crashed: set[int] = set()
    while True:
        try:
            chosen = salvager.elect(electable)
            break
        except UnelectableError as e:
            # RocksDB also crashes if one allocation fails. A corrupt file crashes it again.
            if isinstance(e.error, StoreCrashError) and electable[e.number] not in crashed:
                crashed.add(electable[e.number])
                continue
            # The other stores may have applied entries on the strength of this store's vote.
            rejected.append((electable.pop(e.number), e.error))
    with ExitStack() as stack:
        stack.callback(chosen.close)
        last_resort: list[OpenStore] = []
        left_out = []
        for number, error in rejected:
            if isinstance(error, AccessError):
                left_out.append(LeftOut(paths[number], str(error), is_denied=True))
                continue
            try:
                last_resort.append(salvager.open_alone(number, error))
            except _UNREADABLE:
                left_out.append(LeftOut(paths[number], str(error)))
            else:
                stack.callback(last_resort[-1].close)
        left_out += unread
        if not (chosen.sources or last_resort):
            refuse_denied(left_out)
            if len(left_out) == 1:
                raise rejected[0][1]
            raise NoStoreError(
                f"none of the {len(left_out)} stores can be opened: {left_out[0].error}"
            )
        last_resort.sort(key=lambda source: source.written_at, reverse=True)
        stores = salvager.combine(chosen, last_resort, left_out)
        check_idents([each.ident for each in stores.sources if each.ident.cluster_id])
        stack.pop_all()
    return stores


def refuse_denied(left_out: Sequence[LeftOut]) -> None:
    """Raise AccessError if any store in `left_out` could not be opened for lack of permission.

    Call this before reporting keys as lost, because such a store may have them intact.
    """
    for store in left_out:
        if store.is_denied:
            raise AccessError(store.error)


def _open_one(
    options: SourceOptions,
    is_cancelled: Callable[[], bool],
    check: Check,
    selects_replicas: bool,
    allow_minority: bool,
) -> SalvagedStores:
    try:
        with ExitStack() as stack:
            stores = open_stores(
                [options],
                is_cancelled,
                selects_replicas=selects_replicas,
                allow_minority=allow_minority,
            )
            source = stack.enter_context(stores.own[0])
            check(source)
            if options.rebuilds and source.damage.uncertain:
                require_region_records(source)
            found = SalvagedStores(stores, (), ())
            stack.pop_all()
    except _UNREADABLE as e:
        if not options.rebuilds:
            raise
        alone = open_alone(options, problem_of(e), is_cancelled, check)
        return SalvagedStores(Stores((), {}, allow_minority=allow_minority), [alone], ())
    return found


def _elect(
    options: Sequence[SourceOptions],
    is_cancelled: Callable[[], bool],
    check: Check,
    allow_minority: bool,
) -> Stores:
    """Open the stores and select replicas; raise UnelectableError for the first that fails."""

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
        replays = [opened.enter_context(ExitStack()) for _ in sources]
        replayers = each(lambda n: replays[n].enter_context(sources[n].replaying()), numbers)
        paths = [source.path for source in sources]
        places = [(source.options.path, source.is_live) for source in sources]
        choices = elect_replicas(
            replayers, paths, places, each, borrows=True, allow_minority=allow_minority
        )
        for number, source in enumerate(sources):
            with _blaming(number):
                replays[number].close()
                source.finish_opening()
                check(source)
                require_region_records(source)
        opened.pop_all()
    return Stores(sources, choices, allow_minority=allow_minority)


@contextmanager
def _blaming(number: int) -> Iterator[None]:
    try:
        yield
    except (*_UNREADABLE, AccessError) as e:
        raise UnelectableError(number, e) from e


def require_region_records(source: RaftSource) -> None:
    """Raise CorruptionError if damage has left a store without Region records."""
    if source.damage.uncertain and not source.has_region_records():
        raise CorruptionError(f"{source.path}: the store's Region records are lost")


def open_alone(
    options: SourceOptions, why: str, is_cancelled: Callable[[], bool], check: Check
) -> RaftSource:
    """Open only a store's KV RocksDB, and mark all of its keys as uncertain because of `why`."""
    with ExitStack() as stack:
        ignoring = replace(options, raft_log=RaftLogMode.IGNORE)
        source = stack.enter_context(RaftSource(ignoring, is_cancelled))
        check(source)
        source.require("default")
        stack.pop_all()
    source.damage.uncertain.append(
        UncertainKeys(
            f"{why}; the store is read without its Raft log and Region records, so recent writes "
            "may be missing, and rows that were deleted or moved to another store can reappear"
        )
    )
    return source
