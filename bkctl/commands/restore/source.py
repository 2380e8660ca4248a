"""Resolve what `bkctl restore` reads: the key range, the time of `--log`, and the filled keys."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from typing import TYPE_CHECKING

from msgspec.structs import replace

from bkctl.commands.options.fill import filled, locate_older
from bkctl.commands.runtime.point_in_time import replayed
from bkctl.errors import UsageError

if TYPE_CHECKING:
    from bkctl.commands.options.key_range import KeysOfKeyspace
    from bkctl.commands.options.log_backup import LogOptions
    from bkctl.commands.restore.to_cluster import IntoCluster
    from bkctl.restore.plan import RestoreRequest
    from bkctl.security import Tls


def restore_window(keys: KeysOfKeyspace, request: RestoreRequest) -> tuple[bytes, bytes]:
    """Convert --start-key and --end-key into the start and end of the key range to restore.

    If they name a table, as in `shop.orders_r7`, its ID is looked up in the backup's schemas. With
    --keyspace, both keys get the keyspace's prefix.
    """
    if not keys.named and keys.keyspace is None:
        return keys.window()
    from bkctl.repository.catalog.listing import read_catalog
    from bkctl.repository.read.chain_reader import open_chain
    from bkctl.repository.read.chain_salvage import salvaging
    from bkctl.storage.url import open_storage

    name, at, store_id = request.name, request.at, request.store_id
    with open_storage(request.storage) as storage:
        if not keys.named:
            chain = read_catalog(storage).resolve(name, at, store_id=store_id)
            return keys.window_of(None, None, is_raw=chain[-1].facts.mode == "raw")
        reader = open_chain(storage, name, at, store_id=store_id, cipher=request.cipher)
        skips_damaged = request.skips_damaged
        with salvaging(reader, request.work_dir) if skips_damaged else nullcontext() as salvage:
            reader = reader if salvage is None else salvage.schema_reader()[0]
            return keys.resolve_named_range(reader.named_keys(*keys.named))


@contextmanager
def with_older_keys(
    request: RestoreRequest, fill_from: str, keys: KeysOfKeyspace
) -> Iterator[RestoreRequest]:
    """Fill the lost keys from an older backup, and yield the request that restores the result."""
    from bkctl.pitr.replay.backup import select_keys
    from bkctl.pitr.replay.fill import FillRequest

    wanted = FillRequest(
        request.storage,
        request.name,
        request.at,
        request.store_id,
        request.cipher,
        *locate_older(fill_from, request.storage),
        select_keys(request.tables, keys.window_among),
        request.skips_damaged,
        request.work_dir,
    )
    with filled(wanted) as result:
        yield replace(request, storage=result.storage, name=result.name, at=None)


@contextmanager
def with_log(
    request: RestoreRequest,
    log_backup: LogOptions,
    keys: KeysOfKeyspace,
    cluster: IntoCluster,
    *,
    has_tidb: bool,
    tls: Tls | None,
) -> Iterator[tuple[RestoreRequest, frozenset[tuple[int, int]]]]:
    """Apply the log, and yield the request that restores the result and the indexes to rebuild."""
    from bkctl.pitr.replay.backup import Indexes, ReplayRequest, select_keys

    if cluster.resume and request.at is None:
        raise UsageError(
            "--resume with --log requires --at, because the log's checkpoint may have advanced; "
            "specify the time that the interrupted restore used"
        )
    wanted = ReplayRequest(
        request.storage,
        request.name,
        request.at,
        request.store_id,
        request.cipher,
        select_keys(request.tables, keys.window_among),
        Indexes.REBUILD if has_tidb else Indexes.READ,
        request.work_dir,
    )
    can_skip = not (request.update or cluster.as_new)
    skips_damaged = request.skips_damaged if can_skip else None
    advice = "Select other tables with --filter"
    if not has_tidb:
        advice += (
            ", restore with --tidb, which rebuilds indexes, or pass --allow-gaps to restore "
            "without these keys"
        )
    with replayed(
        log_backup,
        wanted,
        allow_gaps=request.allow_gaps,
        advice=advice,
        skips_damaged=skips_damaged,
        pd=cluster.pd,
        tls=tls,
    ) as replay:
        replaced = replace(request, storage=replay.storage, name=replay.name, at=None)
        yield replaced, replay.empty_indexes
