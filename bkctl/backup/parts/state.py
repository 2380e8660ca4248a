"""Encode and parse a store's state file: its identity, and the Raft log position of each Region.

    <backup>/parts/store-4.state
        SHA-256 of the rest, 64 hexadecimal digits | newline |
        {"format": 1, "store_id", "cluster_id", "api_version", "is_live", "pinned_at", "host", "db",
         "settings", "options",
         "regions": [{"id", "state", "role", "conf_ver", "version", "start_key",
          "end_key", "voters", "outgoing", "peers", "applied", "applied_to", "commit", "last_index",
          "last_term", "term", "entries", "size", "completeness", "trouble", "merge_target",
          "decided"}...]}

`pinned_at` is the machine's time just before the store snapshot, in Unix milliseconds. `settings`
is the SHA-256 of the backup's settings. Keys are encoded keys in hexadecimal. `voters` and
`outgoing` are space-separated store IDs; `peers` and `merge_target` are colon-separated pairs of
numbers. `decided` is the conf_ver of the peers that showed the entire log to be committed
(`bkctl.raft.replica_selection`), or null.

In format 2, the Raft log was not read, and each Region has `is_proved`. Earlier releases refuse it,
as they would count the store toward a quorum. `is_asked` is false outside the backup's keys.

The file is untrusted input: its size is limited, and every field is validated.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterator, Mapping
from typing import Annotated, Any, Literal

from msgspec import Meta, Struct, field, structs

from bkctl.codec.text.json_struct import Count, FieldError, convert, read_struct
from bkctl.errors import CorruptionError
from bkctl.raft.raft_apply.replica_status import ReplicaStatus
from bkctl.raft.replica_choice import is_by_proof
from bkctl.regions.local_state import PeerState, encode_region_local_state, region_state_key
from bkctl.regions.region import Peer, Region, RegionEpoch
from bkctl.storage.stored import StoredObject
from bkctl.store.datadir.store_ident import API_NAMES, StoreIdent

MAX_STATE_BYTES = 1 << 30
_FORMAT, _FORMAT_BY_PROOF = 1, 2
_DIGEST_SIZE = 65
_MAX_TEXT = 4096
_MAX_KEY = 32 << 10
_Text = Annotated[str, Meta(max_length=_MAX_TEXT)]

AsOf = tuple[int, ...]


class PartState(Struct, frozen=True):
    """The Raft state of one store's Region replicas, as recorded in a `--part` backup.

    The stores of the backup compare these states to agree on which replica of each Region to read.

    - `decided`: the Regions whose entire Raft log is known to be committed. It maps each
      Region ID to the configuration version (conf_ver) for which this holds.
    - `pinned_ms`: the time of the store snapshot in Unix milliseconds, by the clock of `host`.
    - `settings`: a digest of the backup settings that the store used.
    - `options`: the further command-line options that a repeated run on `host` needs.
    """

    ident: StoreIdent
    replica_statuses: tuple[ReplicaStatus, ...]
    decided: Mapping[int, int]
    is_live: bool
    pinned_ms: int
    settings: str
    host: str = ""
    db: str = ""
    options: tuple[str, ...] = ()
    by_region: Mapping[int, ReplicaStatus] = {}

    def __post_init__(self) -> None:
        found = {
            replica_status.region_id: replica_status for replica_status in self.replica_statuses
        }
        structs.force_setattr(self, "by_region", found)

    @property
    def store_id(self) -> int:
        return self.ident.store_id

    def region_records(self) -> Iterator[tuple[bytes, bytes]]:
        """Yield (key, RegionLocalState without peer roles) for each replica that has data."""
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
        """Return a tuple that identifies the Raft state of this store's replica of a Region.

        It includes the last term and index, which identify the entire Raft log. The tuple is empty
        if the store has no such replica.
        """
        replica_status = self.by_region.get(region_id)
        if replica_status is None:
            return ()
        return (
            *(replica_status.last_term, replica_status.last_index, replica_status.applied_to),
            *(replica_status.conf_ver, replica_status.version),
        )

    def encode(self) -> bytes:
        """Return the content of the state file: a SHA-256 line followed by JSON."""
        document = {
            "format": _FORMAT_BY_PROOF if is_by_proof(self.replica_statuses) else _FORMAT,
            "store_id": self.ident.store_id,
            "cluster_id": self.ident.cluster_id,
            "api_version": self.ident.api_version,
            "is_live": self.is_live,
            "pinned_at": self.pinned_ms,
            "host": self.host[:_MAX_TEXT],
            "db": self.db[:_MAX_TEXT],
            "settings": self.settings,
            "options": [word[:_MAX_TEXT] for word in self.options],
            "regions": [_region(each, self.decided) for each in self.replica_statuses],
        }
        data = json.dumps(document).encode()
        return hashlib.sha256(data).hexdigest().encode() + b"\n" + data


class _Region(ReplicaStatus, frozen=True, kw_only=True):
    """The Raft state of one Region replica, as it is stored in a store's state file."""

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
            raise ValueError(
                "a region's start key or end key is too long, so the store's state file is corrupt"
            )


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
    options: tuple[_Text, ...] = ()


def settings_digest(settings: object) -> str:
    """Return the SHA-256, in hexadecimal, that identifies a backup's settings in a state file."""
    return hashlib.sha256(json.dumps(settings, sort_keys=True).encode()).hexdigest()


def read_digest(stored: StoredObject, where: str) -> bytes:
    """Read the checksum line that identifies a state file; raise CorruptionError if truncated."""
    if stored.size < _DIGEST_SIZE:
        raise CorruptionError(
            f"{where}: the store's state file for this --part backup is truncated",
            remedy="back up the stores again with a different --name",
        )
    return stored.part(0, _DIGEST_SIZE).take(_DIGEST_SIZE)


def read_state(stored: StoredObject, where: str) -> PartState:
    """Verify and parse a state file; raise CorruptionError, naming `where`, if it is invalid."""
    known = read_digest(stored, where)
    digest = hashlib.sha256()
    body = stored.part(_DIGEST_SIZE, stored.size)
    while piece := bytes(body.peek()):
        digest.update(piece)
        body.skip(len(piece))
    if known != digest.hexdigest().encode() + b"\n":
        raise CorruptionError(
            f"{where}: the state file is corrupt (its checksum is wrong)",
            remedy="back up the stores again with a different --name",
        )
    body = stored.part(_DIGEST_SIZE, stored.size)
    document = read_struct(body, _StateDocument, where, stored.size, shape=_parse_peer_fields)
    if document.format not in (_FORMAT, _FORMAT_BY_PROOF):
        raise CorruptionError(
            f"{where}: unknown state file format {document.format}",
            remedy="use a newer bkctl, because this version cannot read the file that bkctl "
            "backup --part wrote for the store",
        )
    if document.api_version not in API_NAMES:
        raise CorruptionError(
            f"{where}: unknown API version {document.api_version} in the state file; the file is "
            "corrupt or was written by a newer bkctl",
            remedy="use the same bkctl on all hosts, and a different --name",
        )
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
        document.options,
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
        **({} if replica_status.is_proved is None else {"is_proved": replica_status.is_proved}),
        **({} if replica_status.is_asked else {"is_asked": False}),
    }


def _parse_peer_fields(entry: Any) -> Any:
    """Parse the voters, peers and merge target in a Region's JSON entry of a state file.

    Return the entry with these fields as lists of numbers. The file stores them as strings, which
    are faster to read.
    """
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
    """Parse the field `name` as space-separated integers or colon-separated integer pairs."""
    words = [word.split(":") for word in convert(entry.get(name), _Text).split()]
    return [list(map(_number, word)) if word[1:] else _number(word[0]) for word in words]


def _number(digits: str) -> int:
    if not (digits.isascii() and digits.isdecimal()) or int(digits) >= 1 << 64:
        raise FieldError(
            f"{digits[:30]!a} is not an unsigned 64-bit integer, as the state file requires "
            "in a region's peers and merge target"
        )
    return int(digits)
