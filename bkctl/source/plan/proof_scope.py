"""Limit the proof of a running cluster to the keys that a command reads."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from bkctl.codec.memcomparable import encode
from bkctl.keys import KeyRange, KeySet
from bkctl.source.prover import ClusterProver
from bkctl.tidb.tablecodec import META_KEYS

if TYPE_CHECKING:
    from bkctl.source.model.request import SourceRequest
    from bkctl.source.model.scope import Scope
    from bkctl.store.datadir.proof import Proof


class UnaskedKeysError(Exception):
    """The snapshots show other tables than the cluster did, so the proof misses some keys."""


def prover_of(request: SourceRequest) -> ClusterProver | None:
    """Return the prover of the request's stores, or None if no cluster is asked."""
    prover = request.source.prover
    return prover if isinstance(prover, ClusterProver) else None


def begin_proof(request: SourceRequest, only: KeySet | None = None) -> None:
    """Have the next snapshots get a new proof, of the encoded keys `only` or of the request's."""
    if (prover := prover_of(request)) is not None:
        keys = partial(_keys_to_read, request, prover) if only is None else lambda: only
        prover.begin(keys, is_one_store=not request.others)


def require_asked(proof: Proof | None, scope: Scope) -> None:
    """Raise UnaskedKeysError unless `proof` was asked for all transactional keys of `scope`."""
    if proof is not None and not scope.is_raw and _encoded(scope.asked) - proof.asked:
        raise UnaskedKeysError


def _keys_to_read(request: SourceRequest, prover: ClusterProver) -> KeySet:
    scope = request.scope
    keys = KeySet.of([scope.window])
    if scope.is_raw:  # Only the open store shows whether its API version encodes the keys.
        return keys | _encoded(keys)
    if request.select_keys is not None:
        selected = prover.look_up(request.select_keys, scope.end_ts)
        keys = keys if selected is None else keys & selected
    return _encoded(keys | META_KEYS)


def _encoded(keys: KeySet) -> KeySet:
    return KeySet.of(
        KeyRange(each.start_key and encode(each.start_key), each.end_key and encode(each.end_key))
        for each in keys.ranges
    )
