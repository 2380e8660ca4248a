"""Open one store as a rescue would, and record its identity and its corrupt or missing files."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from msgspec import Struct
from msgspec.structs import replace

from bkctl.backup.dispatch.executor import Executor
from bkctl.codec.memcomparable import encode
from bkctl.errors import BkctlError, CancelledError, CorruptionError
from bkctl.mvcc.format.keys import DATA_END, DATA_PREFIX, split_versioned
from bkctl.store.datadir.last_write import last_write
from bkctl.store.datadir.layout import is_in_use
from bkctl.store.datadir.store_ident import API_V2, StoreIdent
from bkctl.store.open_store import Source, SourceOptions

_RAW_V2 = DATA_PREFIX + encode(b"r")[:1], DATA_PREFIX + encode(b"s")[:1]


class StoreCheck(Struct, frozen=True):
    """The findings for one store.

    - `options`: where the store is, as the user specified it.
    - `written_at`: the last write to its files in Unix seconds, or 0 if unknown.
    - `error`: why the store cannot be opened, or "" if it can.
    - `needs_rebuild`: whether it opens only with `--recovery rebuild`.
    - `damage`: a message for each corrupt or missing file that costs this store some data.
    - `repairs`: a message for each such file that costs it nothing.
    - `replicas`: the number of Region replicas that have data.
    - `has_regions`: whether the store has Region metadata.
    - `has_transactions`, `has_raw_pairs`: the kinds of data in the store.
    """

    options: SourceOptions
    written_at: float
    is_running: bool
    error: str = ""
    ident: StoreIdent | None = None
    needs_rebuild: bool = False
    damage: tuple[str, ...] = ()
    repairs: tuple[str, ...] = ()
    replicas: int = 0
    is_encrypted: bool = False
    has_regions: bool = False
    has_transactions: bool = False
    has_raw_pairs: bool = False
    has_locks: bool = False

    @property
    def state(self) -> str:
        """One of `ok`, `damaged` and `unreadable`."""
        if self.error:
            return "unreadable"
        return "damaged" if self.damage or self.repairs or self.needs_rebuild else "ok"


def check_store(
    options: SourceOptions, executor: Executor, is_cancelled: Callable[[], bool]
) -> StoreCheck:
    """Check every file of a store; a store that cannot be opened is a finding, not an error.

    The store is opened a second time only to learn whether rebuilding its MANIFEST helps.
    """
    seen = StoreCheck(options, last_write(options.path), is_in_use(options.path))
    errors: list[str] = []
    for rebuilds in (False, True):
        opening = replace(options, salvages=True, rebuilds=rebuilds)
        try:
            with executor.open_stores(
                [opening], is_cancelled, chooses=True, allow_minority=True
            ) as stores:
                source, statuses = stores.first, stores.replica_statuses
                assert isinstance(source, Source)
                troubles = [each.trouble for each in statuses if each.trouble]
                found = _inspect(seen, source, troubles)
        except CancelledError:
            raise
        except BkctlError as e:
            errors.append(str(e))
            continue
        replicas = sum(each.has_data for each in statuses)
        return replace(found, needs_rebuild=rebuilds, replicas=replicas)
    return replace(seen, error=errors[-1])


def _inspect(seen: StoreCheck, source: Source, troubles: list[str]) -> StoreCheck:
    damage = (
        *(each.why for each in source.lost),
        *(each.why for each in source.damage.uncertain),
        *troubles,
    )
    has_transactions = any(_data_bounds(source, "write"))
    return replace(
        seen,
        is_running=source.is_live,
        ident=source.ident,
        damage=tuple(dict.fromkeys(damage)),
        repairs=tuple(dict.fromkeys(source.damage.repairs)),
        is_encrypted=source.is_encrypted,
        has_regions=source.has_region_records(),
        has_transactions=has_transactions,
        has_raw_pairs=_has_raw_pairs(source, has_transactions),
        has_locks=_has_locks(source),
    )


def _data_bounds(source: Source, family: str) -> Iterator[tuple[bytes, bytes]]:
    """Yield the first and last key of each file or lost range of a column family with user data."""
    files = ((f.smallest_key, f.largest_key) for f in source.live_files() if f.family == family)
    lost = ((each.lower, each.upper) for each in source.lost if each.family == family)
    return (keys for keys in (*files, *lost) if keys[1] >= DATA_PREFIX and keys[0] < DATA_END)


def _has_raw_pairs(source: Source, has_transactions: bool) -> bool:
    if source.ident.api_version == API_V2:
        start, end = _RAW_V2
        return any(last >= start and first < end for first, last in _data_bounds(source, "default"))
    if "write" not in source.families:
        return True
    # Both kinds share the default column family. The form of the keys tells RawKV data from the
    # values of a transactional store that has lost its write column family.
    return not has_transactions and any(
        not _is_versioned(file.largest_key)
        for file in source.live_files()
        if file.family == "default" and file.largest_key >= DATA_PREFIX
    )


def _is_versioned(data_key: bytes) -> bool:
    try:
        split_versioned(data_key)
    except CorruptionError:
        return False
    return True


def _has_locks(source: Source) -> bool:
    if "lock" not in source.families:
        return False
    try:
        return any(True for _ in source.records("lock", DATA_PREFIX, DATA_END))
    except CorruptionError:
        return True  # There is a lock, but it is too large or too corrupt to be returned.
