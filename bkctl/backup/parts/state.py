"""What a part of a backup records of its store: who it is, and where each region's log stands.

    <backup>/parts/store-4.state
        SHA-256 of the rest, 64 hexadecimal digits | newline |
        {"format": 1, "store_id", "cluster_id", "api_version", "is_live", "pinned_at", "host", "db",
         "settings", "regions": [{"id", "state", "role", "conf_ver", "version", "start_key",
          "end_key", "voters", "outgoing", "peers", "applied", "applied_to", "commit", "last_index",
          "last_term", "term", "entries", "size", "completeness", "trouble", "merge_target",
          "decided"}...]}

`pinned_at` is the machine's clock right before the store was pinned, in milliseconds since 1970.
`settings` is the SHA-256 of those that the backup was begun with. Keys are encoded ones, in
hexadecimal; `voters` and `outgoing` are stores' ids with spaces between them, `peers` and
`merge_target` pairs of numbers with a colon. `decided` is the conf_ver of the peers who decided
that all of the log counts (`bkctl.cluster.replica_selection`), null where nobody did.

Anyone may have written such an object: it is read within bounds, and each field as what it must be.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterator, Mapping
from typing import Annotated, Any, Literal

from msgspec import Meta, Struct, field, structs

from bkctl.cluster.raft_apply.replica_status import ReplicaStatus
from bkctl.codec.json_struct import Count, FieldError, convert, read_struct
from bkctl.errors import CorruptionError
from bkctl.regions.local_state import PeerState, encode_region_local_state, region_state_key
from bkctl.regions.region import Peer, Region, RegionEpoch
from bkctl.storage.stored import StoredObject
from bkctl.store.datadir.store_ident import API_NAMES, StoreIdent

MAX_STATE_BYTES = 1 << 30
_FORMAT = 1
_DIGEST_SIZE = 65
_MAX_TEXT = 4096
_MAX_KEY = 32 << 10
_Text = Annotated[str, Meta(max_length=_MAX_TEXT)]

AsOf = tuple[int, ...]


class PartState(Struct, frozen=True):
    """A store as its part has recorded it; `ident` and `region_records` are as of that.

    `pinned_ms` is in milliseconds since 1970, by the clock of `host`; `decided` is by region.
    """

    ident: StoreIdent
    replica_statuses: tuple[ReplicaStatus, ...]
    decided: Mapping[int, int]
    is_live: bool
    pinned_ms: int
    settings: str
    host: str = ""
    db: str = ""
    by_region: Mapping[int, ReplicaStatus] = {}

    def __post_init__(self) -> None:
        found = {
            replica_status.region_id: replica_status for replica_status in self.replica_statuses
        }
        structs.force_setattr(self, "by_region", found)

    @property
    def store_id(self) -> int:
        """The store's id."""
        return self.ident.store_id

    def region_records(self) -> Iterator[tuple[bytes, bytes]]:
        """Roles are not told."""
        for replica_status in self.replica_statuses:
            if replica_status.has_data:
                epoch = RegionEpoch(replica_status.conf_ver, replica_status.version)
                peers = tuple(Peer(peer, store) for store, peer in replica_status.peer_ids)
                region = Region(
                    replica_status.region_id,
                    replica_status.start_key,
                    replica_status.end_key,
                    epoch,
                    peers,
                )
                record = encode_region_local_state(PeerState.NORMAL, region)
                yield region_state_key(replica_status.region_id), record

    def as_of(self, region_id: int) -> AsOf:
        """What tells the region's data here from the same at another moment; empty for none.

        A log's last term and index stand for all of it.
        """
        replica_status = self.by_region.get(region_id)
        if replica_status is None:
            return ()
        return (
            *(replica_status.last_term, replica_status.last_index, replica_status.applied_to),
            *(replica_status.conf_ver, replica_status.version),
        )

    def encode(self) -> bytes:
        """The object's content."""
        document = {
            "format": _FORMAT,
            "store_id": self.ident.store_id,
            "cluster_id": self.ident.cluster_id,
            "api_version": self.ident.api_version,
            "is_live": self.is_live,
            "pinned_at": self.pinned_ms,
            "host": self.host[:_MAX_TEXT],
            "db": self.db[:_MAX_TEXT],
            "settings": self.settings,
            "regions": [_region(each, self.decided) for each in self.replica_statuses],
        }
        data = json.dumps(document).encode()
        return hashlib.sha256(data).hexdigest().encode() + b"\n" + data


class _Region(ReplicaStatus, frozen=True, kw_only=True):
    """A region as it is written, but for numbers in texts; see `_shaped`."""

    region_id: Count = field(name="id")
    state: Literal["normal", "applying", "tombstone", "merging", "unavailable", "absent", "unknown"]
    role: Literal[
        "none", "witness", "unknown", "voter", "learner", "incoming voter", "demoting voter"
    ]
    trouble: _Text
    peer_ids: tuple[tuple[Count, Count], ...] = field(name="peers")
    decided: Count | None

    def __post_init__(self) -> None:
        if max(len(self.start_key), len(self.end_key)) > _MAX_KEY:
            raise ValueError("a key is too long")


class _StateDocument(Struct, frozen=True):
    format: Count
    store_id: Count
    cluster_id: Count
    api_version: Count
    is_live: bool
    pinned_at: Count
    host: _Text
    db: _Text
    settings: _Text
    regions: tuple[_Region, ...]


def settings_digest(settings: object) -> str:
    """What stands in a state for the settings that its backup was begun with."""
    return hashlib.sha256(json.dumps(settings, sort_keys=True).encode()).hexdigest()


def read_digest(stored: StoredObject, where: str) -> bytes:
    """What a state begins with, which tells it from any other; CorruptionError if it is cut."""
    if stored.size < _DIGEST_SIZE:
        raise CorruptionError(f"{where}: is cut short")
    return stored.part(0, _DIGEST_SIZE).take(_DIGEST_SIZE)


def read_state(stored: StoredObject, where: str) -> PartState:
    """Read a state; `where` says in errors what it is. Raises CorruptionError."""
    known = read_digest(stored, where)
    digest = hashlib.sha256()
    body = stored.part(_DIGEST_SIZE, stored.size)
    while piece := bytes(body.peek()):
        digest.update(piece)
        body.skip(len(piece))
    if known != digest.hexdigest().encode() + b"\n":
        raise CorruptionError(f"{where}: is damaged (its checksum is wrong)")
    body = stored.part(_DIGEST_SIZE, stored.size)
    document = read_struct(body, _StateDocument, where, stored.size, shape=_shaped)
    if document.format != _FORMAT:
        raise CorruptionError(f"{where}: format {document.format} is not known; use a newer bkctl")
    if document.api_version not in API_NAMES:
        raise CorruptionError(f"{where}: API version {document.api_version} is not known")
    regions = {region.region_id: region for region in document.regions}
    return PartState(
        StoreIdent(document.cluster_id, document.store_id, document.api_version),
        tuple(regions.values()),
        {each.region_id: each.decided for each in regions.values() if each.decided is not None},
        document.is_live,
        document.pinned_at,
        document.settings,
        document.host,
        document.db,
    )


def _region(replica_status: ReplicaStatus, decided: Mapping[int, int]) -> dict[str, object]:
    return {
        "id": replica_status.region_id,
        "state": replica_status.state,
        "role": replica_status.role,
        "conf_ver": replica_status.conf_ver,
        "version": replica_status.version,
        "start_key": replica_status.start_key.hex(),
        "end_key": replica_status.end_key.hex(),
        "voters": " ".join(map(str, replica_status.voters)),
        "outgoing": " ".join(map(str, replica_status.outgoing)),
        "peers": " ".join(f"{store}:{peer}" for store, peer in replica_status.peer_ids),
        "applied": replica_status.applied,
        "applied_to": replica_status.applied_to,
        "commit": replica_status.commit,
        "last_index": replica_status.last_index,
        "last_term": replica_status.last_term,
        "term": replica_status.term,
        "entries": replica_status.entries,
        "size": replica_status.size,
        "completeness": replica_status.completeness.value,
        "trouble": replica_status.trouble[:_MAX_TEXT],
        "merge_target": "{}:{}".format(*replica_status.merge_target)
        if replica_status.merge_target
        else "",
        "decided": decided.get(replica_status.region_id),
    }


def _shaped(entry: Any) -> Any:
    """An entry with its numbers, which are written as texts, so that it is read quickly."""
    if not isinstance(entry, dict):
        return entry
    targets = _numbers(entry, "merge_target")
    return entry | {
        "voters": _numbers(entry, "voters"),
        "outgoing": _numbers(entry, "outgoing"),
        "peers": _numbers(entry, "peers"),
        "merge_target": targets[0] if targets else None,
    }


def _numbers(entry: dict[str, object], name: str) -> list[int | list[int]]:
    """The numbers of a text, and its pairs of them."""
    words = [word.split(":") for word in convert(entry.get(name), _Text).split()]
    return [list(map(_number, word)) if word[1:] else _number(word[0]) for word in words]


def _number(digits: str) -> int:
    if not (digits.isascii() and digits.isdecimal()) or int(digits) >= 1 << 64:
        raise FieldError(f"{digits[:30]!a} is no number of 64 bits")
    return int(digits)
