"""The report of a backup run, which `backup --json` prints and report.json stores.

    {"name", "status": "ok|partial|failed|cancelled", "mode": "txn|raw", "start_ts", "end_ts",
     "store_id", "cluster_id", "ranges": {"total", "done", "failed", "skipped"}, "files",
     "total_kvs", "total_bytes", "crc64xor": "16 hex digits", "size", "seconds",
     "errors": [{"region_id", "start_key", "end_key", "kind", "message"}...],
     "skipped": [{"region_id", "reason"}...], "gaps": [{"start_key", "end_key"}...],
     "covered": [{"start_key", "end_key", "start_ts", "through", "compared": true}...],
     "complete_through", "stopped": true, "filter": [rules...],
     "uncovered": [{"start_key", "end_key", "region_id", "reason"}...],
     "lost": [the same...], "uncertain": [the same...], "repairs": [texts...],
     "replicas": [see `report_replica`...], "minority": [region ids...], "notes": [texts...],
     "storage", "started_at", "codec", "resumed", "base", "base_end_ts", "base_sha256",
     "merged_from": [names...], "merged_sha256",
     "decided_locks": [{"key", "primary", "start_ts", "commit_ts", "presumed", "count",
                        "last_key"}...],
     "lineages": [{"store_id", "was_down": true, see `bkctl.store.format.version_state`}...],
     "sequences": [{"store_id", "was_down": true, "sequence"}...],
     "contents": [{"start_key", "end_key", "digest"}...],
     "parts": [{"store_id", "host", "pinned_at", "ranges", "files"}...],
     "pace": see `report_throughput`,
     "confirmation": see `report_confirmation`,
     "unknown": {"release", "tables"},
     "held_back_bytes",
     "keyspaces": [{"id", "name", "state"}...],
     "series", "series_peers": [hashes...], "key_since", "has_holes": true,
     "has_unauthenticated_source": true, "adopted": [hashes...], "is_public": true, "files_sha256",
     "backupmeta_sha256"}

Keys are raw user keys in upper-case hexadecimal, timestamps are TSOs, sizes are bytes, and
`started_at` is RFC 3339 in UTC. Readers skip unknown fields. The fields from `covered` on are
optional:

    covered            the key ranges in the backup, if recorded; `start_ts` 0 means full data
    through            a range's recovery point, 0 if unknown (see `recovery_point`)
    complete_through   the recovery point of the entire restore; 0 if any data is missing
    stopped            the stores were stopped, and no write that they had acknowledged is missing.
                       The recovery point can still be earlier, because they may have been copies
    filter             the table filter. Only the keys that it selected were requested, which are
                       those in `covered`, `uncovered` and `lost`
    uncovered          requested key ranges that are not in the backup
    lost               key ranges lost to store corruption; the backup is then `partial`, and
                       is published only if that was requested
    uncertain          key ranges that were read from a damaged source, so that rows may be missing,
                       outdated or already deleted; the backup is then `partial` too
    older              key ranges from an older backup; only `--fill-from` has them, temporarily
    repairs            warnings about damage that was worked around
    replicas           the state of the replica of each Region that was read
    minority           Regions read without a Raft quorum, which may be missing writes
    notes              human-readable remarks
    decided_locks      resolved transaction locks; `commit_ts` is null for a rollback, and
                       `presumed` means that the outcome was inferred as the cluster is offline.
                       An entry with `count` stands for that many locks, up to `last_key`
    merged_from        the source backups of a merge, oldest first
    merged_sha256      the hash of the last source backup's backupmeta
    lineages, contents the state from which the next backup detects changes in the stores
    parts              for per-store backups: each store's snapshot time, ranges and files
    pace               the throughput of the final run, excluding runs that it resumed
    confirmation       the comparison with TiKV's checksums; omitted if none was attempted
    unknown            what the cluster has that this bkctl does not know; omitted if nothing
    held_back_bytes    the peak size of the files that TiKV had deleted, but that the
                       store snapshots kept open; the total of all stores, omitted if 0
    keyspaces          all keyspaces of an API V2 cluster; omitted if they are unknown
    series, adopted    of an encrypted backup: an opaque ID of its scope, and the unauthenticated
                       backups that it vouches for
    key_since          with `series`: the time of the repository's first backup with this key
    is_public          this is the public report of an encrypted backup (see `public_view`), and
                       `files_sha256` is the hash of its backupmeta.files
    backupmeta_sha256  64 hex digits, set on publishing; the only checksum of backupmeta

`--json` and the hooks also get `repository_bytes_read` and `cost_notes`, which are known only after
the report is stored.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated, Any

from msgspec import Meta, Struct, structs

from bkctl.codec.stream import ByteStream
from bkctl.codec.text.json_struct import Count, Hex, Sentence, read_struct
from bkctl.keys import KeyRange as KeyRange
from bkctl.keys import KeySet
from bkctl.mvcc.format.lock import DecidedLock
from bkctl.regions.keyspace import Keyspace
from bkctl.regions.region_map import SkippedRegion
from bkctl.repository.backup_dir.report_confirmation import Confirmation
from bkctl.repository.backup_dir.report_fields import (
    Crc,
    Number,
    Sha256,
    Time,
    format_time,
    written,
)
from bkctl.repository.backup_dir.report_file import Seal, encode_report
from bkctl.repository.backup_dir.report_replica import ReplicaNote as ReplicaNote
from bkctl.repository.backup_dir.report_throughput import Pace
from bkctl.repository.backup_dir.report_unknown import Unknown
from bkctl.repository.backupmeta.covered_keys import ContentDigest, CoveredKeys, UncoveredKeys
from bkctl.store.format.version_state import Lineage

MODES = frozenset({"txn", "raw"})


class NoteKind(StrEnum):
    """The notes of a report that decide something, each by the beginning that identifies it.

    Every release has stored these beginnings, so they are part of the format.
    """

    LATER_WRITES = "the store has writes that are later than this machine's current time"
    LATER_COMMITS = "the stores have commits up to "
    FUTURE_END = "TiKV is running and the end timestamp has not been reached"
    UNREAD_RAFT_LOG = "the raft log was not read"


_CRC_DIGITS = 16
_SHORT_LIST = 64 << 10
# Earlier releases listed each store's SST files in `lineages`, beyond the limits of a JSON value.
_STORE_FILES = b'"files": ['
# Fields that every report has, even if the run ended before anything was counted.
_NEEDED = (
    *("store_id", "cluster_id", "ranges", "files", "total_kvs", "total_bytes", "crc64xor", "size"),
    "seconds",
)


class RangeCounts(Struct, frozen=True):
    """The number of key ranges that a backup run planned, saved and failed to save.

    `skipped` counts the Regions that the run skipped.
    """

    total: Count
    done: Count
    failed: Count
    skipped: Count


class RangeError(Struct, frozen=True):
    """The reason why a key range could not be backed up.

    The keys are raw user keys. `kind` is one of the error categories in `bkctl.errors.KINDS`.
    """

    region_id: Count
    start_key: Hex
    end_key: Hex
    kind: str
    message: Sentence


class PartNote(Struct, frozen=True):
    """The report.json entry for one store of a backup that several machines took together.

    In such a backup, each TiKV machine backs up its own store.

    - `host`: the machine that backed up the store.
    - `pinned_at`: when the snapshot of the store's files was taken, in Unix seconds.
    - `ranges`, `files`: the number of key ranges and SST files from this store.
    """

    store_id: Count
    host: str
    pinned_at: Time
    ranges: Count
    files: Count


class StoreLineage(Struct, frozen=True):
    """A record of a store's RocksDB state at the time of a backup.

    The next incremental backup compares it with the store to find out what has changed.
    `was_down` means that the store's TiKV was stopped while others ran.
    """

    store_id: Count
    lineage: Lineage
    was_down: bool = False


class StoreSequence(Struct, frozen=True):
    """The last RocksDB sequence number of a store when the backup opened it."""

    store_id: Count
    sequence: Count
    was_down: bool = False


class Cost(Struct, frozen=True):
    """The size of a chain's full backup, and the explanations for a costly incremental backup.

    `is_download_routine` means that the cause of the download has ended, and needs no remedy.
    """

    full_size: int
    download_cause: str
    upload_cause: str
    is_download_routine: bool = False


class Report(Struct, frozen=True):
    """The outcome and statistics of a backup run, as stored in report.json.

    - `files`, `size`: the number of SST files, and their stored size in bytes.
    - `total_bytes`, `crc64xor`: the size and checksum of the raw user keys and values.
    - `started_at`: the start time in Unix seconds, or 0 if unknown.
    - `gaps`: the key ranges for which no Region was found.
    - `resumed`: the number of key ranges that earlier, interrupted runs had finished.
    - `base`: the name of the backup that an incremental backup depends on.
    - `base_end_ts`, `base_sha256`: that base backup's end timestamp and backupmeta hash.
    - `note`: why that base backup was chosen. This field and `cost` are not stored.
    - `complete_through`: the timestamp up to which no write is missing; None if not recorded.
    - `backupmeta_sha256`: the hash of backupmeta; empty until the backup is published.

    The module docstring describes the other fields.
    """

    name: str
    status: Annotated[str, Meta(pattern=r"\A(ok|partial|failed|cancelled)\Z")]
    mode: Annotated[str, Meta(pattern=r"\A(txn|raw)\Z")]
    start_ts: Count
    end_ts: Count
    store_id: Count = 0
    cluster_id: Count = 0
    ranges: RangeCounts = RangeCounts(0, 0, 0, 0)
    files: Count = 0
    total_kvs: Count = 0
    total_bytes: Count = 0
    crc64xor: Crc = 0
    size: Count = 0
    seconds: Number = 0.0
    errors: tuple[RangeError, ...] = ()
    skipped: tuple[SkippedRegion, ...] = ()
    gaps: tuple[KeyRange, ...] = ()
    storage: str = ""
    started_at: Time = 0.0
    codec: str = ""
    resumed: Count = 0
    base: str = ""
    base_end_ts: Count = 0
    base_sha256: Sha256 = b""
    note: str = ""
    decided_locks: tuple[DecidedLock, ...] = ()
    backupmeta_sha256: Sha256 = b""
    merged_from: tuple[str, ...] = ()
    merged_sha256: Sha256 = b""
    covered: tuple[CoveredKeys, ...] | None = None
    complete_through: Count | None = None
    uncovered: tuple[UncoveredKeys, ...] = ()
    replicas: tuple[ReplicaNote, ...] = ()
    notes: tuple[str, ...] = ()
    minority: tuple[Count, ...] = ()
    parts: tuple[PartNote, ...] = ()
    lineages: tuple[StoreLineage, ...] = ()
    contents: tuple[ContentDigest, ...] = ()
    lost: tuple[UncoveredKeys, ...] = ()
    pace: Pace | None = None
    sequences: tuple[StoreSequence, ...] = ()
    held_back_bytes: Count = 0
    uncertain: tuple[UncoveredKeys, ...] = ()
    repairs: tuple[Sentence, ...] = ()
    older: tuple[UncoveredKeys, ...] = ()
    stopped: bool = False
    filter: tuple[str, ...] = ()
    keyspaces: tuple[Keyspace, ...] = ()
    cost: Cost | None = None
    repository_bytes_read: Count | None = None
    cost_notes: tuple[str, ...] = ()
    confirmation: Confirmation | None = None
    unknown: Unknown | None = None
    series: str = ""
    series_peers: tuple[str, ...] = ()
    key_since: Count = 0
    has_holes: bool = False
    has_unauthenticated_source: bool = False
    adopted: tuple[str, ...] = ()
    is_public: bool = False
    files_sha256: Sha256 = b""
    is_salvaged: bool = False
    """Whether the file is corrupt, and only what decides about data was read. It is not stored."""

    @property
    def difference(self) -> str:
        """A description of the wrong data that the backup is known to have, or ""."""
        return "" if self.confirmation is None else self.confirmation.difference

    def noted(self, kind: NoteKind) -> str:
        """Return the note of `kind`, or "" if the report has none."""
        return next((each for each in self.notes if each.startswith(kind)), "")

    @property
    def later_commits(self) -> str:
        """The note that a slow clock has left the stores' last commits out, or ""."""
        return self.noted(NoteKind.LATER_COMMITS)

    @property
    def is_damaged(self) -> bool:
        """Whether corruption left keys missing or possibly wrong, so that the backup is partial."""
        return bool(self.lost or self.uncertain)

    @property
    def requested_keys(self) -> KeySet:
        """The keys that the run was to back up, whether or not it did."""
        recorded = self.covered or (), self.uncovered, self.lost
        return KeySet.of(each.keys for ranges in recorded for each in ranges)

    @property
    def store_sequences(self) -> tuple[StoreSequence, ...]:
        """The last RocksDB sequence number of each store at the time of the backup.

        This also works for a report that was read with `figures_only`, which leaves `lineages`
        empty.
        """
        states = (
            StoreSequence(e.store_id, e.lineage.last_sequence, e.was_down) for e in self.lineages
        )
        return tuple(states) or self.sequences

    @property
    def is_published(self) -> bool:
        """Whether the run wrote a backupmeta, and so produced a complete or partial backup."""
        return self.status == "ok" or bool(self.backupmeta_sha256)

    @property
    def shown_status(self) -> str:
        """The status to display: a run is shown as `partial` only if it published a backup."""
        return "incomplete" if self.status == "partial" and not self.is_published else self.status

    def to_json_dict(self) -> dict[str, object]:
        """Return the report as a dict with the structure of report.json."""
        document: dict[str, object] = {
            "name": self.name,
            "status": self.status,
            "mode": self.mode,
            "start_ts": self.start_ts,
            "end_ts": self.end_ts,
            "store_id": self.store_id,
            "cluster_id": self.cluster_id,
            "ranges": structs.asdict(self.ranges),
            "files": self.files,
            "total_kvs": self.total_kvs,
            "total_bytes": self.total_bytes,
            "crc64xor": f"{self.crc64xor:0{_CRC_DIGITS}x}",
            "size": self.size,
            "seconds": self.seconds,
            "errors": list(map(written, self.errors)),
            "skipped": [{"region_id": s.region_id, "reason": s.reason} for s in self.skipped],
            "gaps": list(map(written, self.gaps)),
            **self._coverage(),
            "storage": self.storage,
            "started_at": format_time(self.started_at),
            "codec": self.codec,
            "resumed": self.resumed,
            "base": self.base,
            "decided_locks": list(map(written, self.decided_locks)),
        }
        if self.repository_bytes_read is not None:
            document["repository_bytes_read"] = self.repository_bytes_read
        return document | _without_empty(
            cost_notes=list(self.cost_notes),
            base_end_ts=self.base_end_ts,
            base_sha256=self.base_sha256.hex(),
            merged_from=list(self.merged_from),
            merged_sha256=self.merged_sha256.hex(),
            parts=[
                {**structs.asdict(part), "pinned_at": format_time(part.pinned_at)}
                for part in self.parts
            ],
            lineages=[_written_store(e) | e.lineage.to_json_dict() for e in self.lineages],
            sequences=[_written_store(e) | {"sequence": e.sequence} for e in self.store_sequences],
            contents=list(map(_written_digest, self.contents)),
            pace=None if self.pace is None else self.pace.to_json_dict(),
            confirmation=self.confirmation and self.confirmation.to_json_dict(),
            unknown=self.unknown and structs.asdict(self.unknown),
            held_back_bytes=self.held_back_bytes,
            keyspaces=list(map(structs.asdict, self.keyspaces)),
            series=self.series,
            series_peers=list(self.series_peers),
            key_since=self.key_since,
            has_holes=self.has_holes,
            has_unauthenticated_source=self.has_unauthenticated_source,
            adopted=list(self.adopted),
            is_public=self.is_public,
            files_sha256=self.files_sha256.hex(),
            backupmeta_sha256=self.backupmeta_sha256.hex(),
        )

    def _coverage(self) -> dict[str, object]:
        """Return the report.json fields that say which keys and replicas were backed up.

        The result is empty if the report does not record its key ranges.
        """
        if self.covered is None:
            return {}
        document: dict[str, object] = {
            "covered": list(map(written, self.covered)),
            "uncovered": list(map(written, self.uncovered)),
        }
        if self.complete_through is not None:
            document["complete_through"] = self.complete_through
        return document | _without_empty(
            stopped=bool(self.stopped),
            filter=list(self.filter),
            lost=list(map(written, self.lost)),
            uncertain=list(map(written, self.uncertain)),
            older=list(map(written, self.older)),
            repairs=list(self.repairs),
            replicas=list(map(structs.asdict, self.replicas)),
            minority=list(self.minority),
            notes=list(self.notes),
        )

    def to_json(self, seal: Seal | None = None) -> bytes:
        """Return the contents of report.json. The longest lists are converted entry by entry."""
        document = structs.replace(self, replicas=(), contents=()).to_json_dict()
        if self.replicas and self.covered is not None:
            document["replicas"] = iter(self.replicas)
        if self.contents:
            document["contents"] = map(_written_digest, self.contents)
        return encode_report(document, seal)

    @classmethod
    def read(cls, stream: ByteStream, source: str, *, figures_only: bool = False) -> Report:
        """Parse a backup's report.json from a stream; `source` names the file in error messages.

        With `figures_only`, long lists are skipped and left empty, because reports with many key
        ranges are large. Do not base decisions on the lists of such a report.
        """
        list_bytes = _SHORT_LIST if figures_only else stream.end
        return read_struct(stream, cls, source, list_bytes, _NEEDED, _nested, _STORE_FILES)


def _written_store(each: StoreLineage | StoreSequence) -> dict[str, object]:
    return {"store_id": each.store_id, **_without_empty(was_down=each.was_down)}


def _written_digest(each: ContentDigest) -> dict[str, object]:
    start, end = (key.hex().upper() for key in (each.keys.start_key, each.keys.end_key))
    return {"start_key": start, "end_key": end, "digest": each.digest.hex()}


def _nested(entry: Any) -> Any:
    """Prepare a JSON object from one of the lists in report.json for decoding.

    The JSON is flat, as in `{"start_key": ...}`, but the Python class expects `{"keys":
    {"start_key": ...}}`. An object without a start key describes a store's RocksDB state, and is
    nested under `lineage` instead.
    """
    if not isinstance(entry, dict):
        return entry
    return entry | {"keys" if "start_key" in entry else "lineage": entry}


def _without_empty(**fields: object) -> dict[str, object]:
    return {name: value for name, value in fields.items() if value}
