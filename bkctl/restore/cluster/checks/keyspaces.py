"""Check that the target cluster's keyspaces have the same IDs as the backup's.

Keys contain only the ID, and clients ask PD for the ID of a name. If the two clusters disagree, one
tenant gets the data of another.

PD 6.6 to 8.5 cannot create a keyspace with a chosen ID. It counts up from 1, also for a creation
that fails, and a new leader continues after the next multiple of 100. Source: PD's
pkg/keyspace/keyspace.go and pkg/id/id.go.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from bkctl.clients.pd_http.keyspace_names import fetch_keyspaces
from bkctl.errors import CorruptionError, DamagedBackupError, UsageError
from bkctl.keys import KeyRange, KeySet
from bkctl.regions.keyspace import Keyspace, non_default_keys
from bkctl.repository.read.chain_reader import ChainReader
from bkctl.restore.cluster.checks.preflight import Reader
from bkctl.restore.cluster.request import ClusterRequest
from bkctl.store.datadir.store_ident import API_V2
from bkctl.verdict.notice import Notify

_MAX_SHOWN = 20
_MANUAL = "docs/restore.md#keyspaces"


def check_keyspaces(
    request: ClusterRequest,
    chain: ChainReader,
    keys: KeySet,
    warn: Notify,
    overwritten: Reader | None = None,
) -> bool:
    """Raise UsageError if restoring `keys` changes a keyspace that has another name or ID in PD.

    `warn` receives the keyspaces to create, and those that cannot be checked. `overwritten` reads
    the cluster if the restore also deletes the keys that the backup does not have. Return whether
    clients can open the restored keyspaces by name, if need be after they are created.
    """
    meta, recorded = chain.newest[1], chain.chain.keyspaces
    is_raw = meta.is_raw_kv
    keys = keys.within(non_default_keys(is_raw=is_raw))
    if meta.api_version != API_V2 or not keys:
        return True

    def is_changed(ranges: KeySet) -> bool:
        return any(_has_data(chain, overwritten, each) for each in ranges.ranges)

    def keys_in(keyspaces: Iterable[Keyspace]) -> KeySet:
        return keys & KeySet.of(each.key_range(is_raw=is_raw) for each in keyspaces)

    if is_changed(keys - keys_in(recorded)):
        warn(
            "the restore changes keyspaces whose names the backup does not record, so they cannot "
            "be checked. Make sure that each has the same ID as in the backed-up cluster, or its "
            f"clients get another keyspace's data ({_MANUAL})"
        )
    selected = [each for each in recorded if keys.within(each.key_range(is_raw=is_raw))]
    if not selected:
        return True
    try:
        existing = fetch_keyspaces(request.pd, request.tls)
    except UsageError as e:
        raise UsageError(f"cannot compare the cluster's keyspaces with the backup's: {e}") from None
    by_id, by_name = {each.id: each for each in existing}, {each.name: each for each in existing}
    for own in recorded:
        for other in (by_id.get(own.id), by_name.get(own.name)):
            if other is None or (other.id, other.name) == (own.id, own.name):
                continue
            if is_changed(keys_in((own, other))):
                raise UsageError(
                    f"cannot restore: the backup has keyspace {own}, but the cluster has {other}, "
                    "so clients would get the wrong data. Select another keyspace with --keyspace, "
                    f"or restore into a new cluster. {_advise(recorded, 0, selected[-1].id)}"
                )
    missing = [each for each in selected if each.id not in by_id and each.name not in by_name]
    last_id = max(by_id, default=0)
    if passed := [each for each in missing if each.id < last_id]:
        warn(
            f"the cluster is missing keyspace {_join(passed)}, and PD has already assigned higher "
            "IDs, so clients cannot open the restored data by name; for that, restore into a new "
            f"cluster. {_advise(recorded, 0, selected[-1].id)}"
        )
    elif missing:
        free = [each for each in recorded if each.name not in by_name]
        warn(
            f"the cluster is missing keyspace {_join(missing)}; any keyspace that gets such an ID "
            f"also gets the restored data. {_advise(free, last_id, missing[-1].id)}"
        )
    return not passed


def _has_data(chain: ChainReader, cluster: Reader | None, keys: KeyRange) -> bool:
    """Return whether the backups may have a put or a delete in `keys`, or `cluster` has a key."""
    try:
        if any(chain.keys_after(-1, keys)):
            return True
    except (CorruptionError, DamagedBackupError):
        return True  # The restore reports the file when it reads it.
    return cluster is not None and any(cluster.pairs(keys.start_key, keys.end_key))


def _advise(recorded: Sequence[Keyspace], last_id: int, through_id: int) -> str:
    """Return how to create the keyspaces up to `through_id` in a PD whose last ID is `last_id`.

    Keyspaces that are not restored now keep their names too, so that they can be restored later.
    """
    steps = []
    for each in recorded:
        if not last_id < each.id <= through_id:
            continue
        if each.id == last_id + 2:
            steps.append(f"a placeholder (ID {last_id + 1})")
        elif each.id > last_id + 2:
            count = each.id - last_id - 1
            steps.append(f"{count} placeholders (IDs {last_id + 1} to {each.id - 1})")
        steps.append(str(each))
        last_id = each.id
    return (
        "To get the same IDs, run pd-ctl keyspace create NAME in this order, and stop if it prints "
        f"another ID: {_join(steps)}. See {_MANUAL}"
    )


def _join(items: Sequence[object]) -> str:
    more = " and more, which bkctl show --json lists" if len(items) > _MAX_SHOWN else ""
    return ", ".join(map(str, items[:_MAX_SHOWN])) + more
