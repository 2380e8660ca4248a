"""A run's report: what `backup --json` prints and every backup keeps as report.json.

    {"name", "status": "ok|partial|failed|cancelled", "mode": "txn|raw", "start_ts", "end_ts",
     "store_id", "cluster_id", "ranges": {"total", "done", "failed", "skipped"}, "files",
     "total_kvs", "total_bytes", "crc64xor": "16 hex digits", "size", "seconds",
     "errors": [{"region_id", "start_key", "end_key", "kind", "message"}...],
     "skipped": [{"region_id", "reason"}...], "gaps": [{"start_key", "end_key"}...],
     "covered": [{"start_key", "end_key", "start_ts", "through", "compared": true}...],
     "complete_through",
     "uncovered": [{"start_key", "end_key", "region_id", "reason"}...],
     "lost": [the same...],
     "replicas": [see `replica`...], "minority": [region ids...], "notes": [texts...],
     "storage", "started_at", "codec", "resumed", "base", "base_end_ts", "base_sha256",
     "merged_from": [names...], "merged_sha256",
     "decided_locks": [{"key", "primary", "start_ts", "commit_ts", "presumed"}...],
     "lineages": [{"store_id", see `bkctl.store.format.version_state`}...],
     "sequences": [{"store_id", "sequence"}...],
     "contents": [{"start_key", "end_key", "digest"}...],
     "parts": [{"store_id", "host", "pinned_at", "ranges", "files"}...],
     "pace": see `pace`,
     "backupmeta_sha256"}

Keys are upper-case hexadecimal of raw user keys, timestamps TSOs, sizes bytes, `started_at` RFC
3339 in UTC. Readers skip fields they do not know; those from `covered` on may be missing. `covered`
are the keys that the backup covers, 0 being in full; `uncovered` those it was asked for and does
not; without `covered`, nobody wrote it down. `through` is the timestamp up to which all that the
cluster acknowledged of them is there, 0 where nobody can tell
(`bkctl.repository.backup_dir.recovery_point`); `complete_through` is the same of all that is
restored from the backup, and 0 if any is missing. `lost` are those that damage of the store cost:
one that lacks any is `partial`, and still published where that was asked for. `replicas` tell of
each region that was read what is known of its replica. `minority` are regions of which fewer than a
majority of voters were available: what they lack, nobody knows. `notes` are for people. Decided
locks are those of transactions whose end the store knew: `commit_ts` is null if rolled back. Those
`presumed` are of transactions that nobody can end any more, as the cluster is dead. `merged_from`
names the backups that a merged one was made of, oldest first; the last one's backupmeta had
`merged_sha256`. `lineages` and `contents` tell the next backup what has come into the stores since.
`parts` are there where machines took a backup together: when each store was pinned, and what it did
of the whole. `pace` is of the run that published; what runs before it finished is not in it.
`backupmeta_sha256` (64 hex digits) is there once a backup is published: nothing else vouches for
the bytes of backupmeta.
"""

from __future__ import annotations

import json
from typing import Annotated, Any

from msgspec import Meta, Struct, structs

from bkctl.codec.json_struct import Count, Hex, read_struct
from bkctl.codec.stream import ByteStream, read_bytes
from bkctl.mvcc.format.lock import DecidedLock
from bkctl.regions.region_map import Skipped
from bkctl.repository.backup_dir.report_fields import (
    Crc,
    Number,
    Sha256,
    Time,
    format_time,
    written,
)
from bkctl.repository.backup_dir.report_replica import ReplicaNote as ReplicaNote
from bkctl.repository.backup_dir.report_throughput import Pace
from bkctl.repository.backupmeta.key_set import Content, CoveredKeys, UncoveredKeys
from bkctl.repository.backupmeta.key_set import KeyRange as KeyRange
from bkctl.store.format.version_state import Lineage

MODES = frozenset({"txn", "raw"})

_CRC_DIGITS = 16
_SHORT_LIST = 64 << 10
# What every report has, though a run may have ended before there was anything to count.
_NEEDED = (
    *("store_id", "cluster_id", "ranges", "files", "total_kvs", "total_bytes", "crc64xor", "size"),
    "seconds",
)


class RangeCounts(Struct, frozen=True):
    """How many ranges were planned, are saved, failed, and how many regions were left out."""

    total: Count
    done: Count
    failed: Count
    skipped: Count


class RangeError(Struct, frozen=True):
    """Why a range failed: raw user keys, `kind` one of `bkctl.errors.KINDS`, one line of text."""

    region_id: Count
    start_key: Hex
    end_key: Hex
    kind: str
    message: str


class PartNote(Struct, frozen=True):
    """What one store did of a backup that several took; `pinned_at` is in unix seconds."""

    store_id: Count
    host: str
    pinned_at: Time
    ranges: Count
    files: Count


class StoreLineage(Struct, frozen=True):
    """What the store with this id was when it was pinned."""

    store_id: Count
    lineage: Lineage


class StoreSequence(Struct, frozen=True):
    """The last RocksDB sequence number of a store when the backup opened it."""

    store_id: Count
    sequence: Count


class Report(Struct, frozen=True):
    """How a run went; `files` counts SST files, `size` is theirs in bytes as stored.

    `total_bytes` counts raw user keys and values, `crc64xor` is over the same. `started_at` is in
    unix seconds, 0 if not known; `gaps` are what no region of the map covered; `resumed`
    ranges were finished by earlier runs. `base` names the backup that this one builds on, which
    ended at `base_end_ts`, and whose backupmeta had `base_sha256`; `note` says how that came (not
    kept). `complete_through` is None where nobody wrote it down. `backupmeta_sha256` is empty while
    there is no backupmeta.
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
    skipped: tuple[Skipped, ...] = ()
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
    contents: tuple[Content, ...] = ()
    lost: tuple[UncoveredKeys, ...] = ()
    pace: Pace | None = None
    sequences: tuple[StoreSequence, ...] = ()

    @property
    def store_sequences(self) -> tuple[StoreSequence, ...]:
        """The state of each store. It is stored apart from `lineages`, which listings skip."""
        states = (StoreSequence(e.store_id, e.lineage.last_sequence) for e in self.lineages)
        return tuple(states) or self.sequences

    @property
    def is_published(self) -> bool:
        """Whether there is a backup: a whole one, or one that lacks what was lost."""
        return self.status == "ok" or bool(self.backupmeta_sha256)

    def to_json_dict(self) -> dict[str, object]:
        """Give the report as the JSON object of the module's text."""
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
        if self.base_end_ts:
            document["base_end_ts"] = self.base_end_ts
        if self.base_sha256:
            document["base_sha256"] = self.base_sha256.hex()
        if self.merged_from:
            document["merged_from"] = list(self.merged_from)
        if self.merged_sha256:
            document["merged_sha256"] = self.merged_sha256.hex()
        if self.parts:
            document["parts"] = [
                {**structs.asdict(part), "pinned_at": format_time(part.pinned_at)}
                for part in self.parts
            ]
        if self.lineages:
            document["lineages"] = [
                {"store_id": each.store_id, **each.lineage.to_json_dict()} for each in self.lineages
            ]
        if self.store_sequences:
            document["sequences"] = list(map(structs.asdict, self.store_sequences))
        if self.contents:
            document["contents"] = [
                written(each) | {"digest": each.digest.hex()} for each in self.contents
            ]
        if self.pace is not None:
            document["pace"] = self.pace.to_json_dict()
        if self.backupmeta_sha256:
            document["backupmeta_sha256"] = self.backupmeta_sha256.hex()
        return document

    def _coverage(self) -> dict[str, object]:
        """What was covered, and from where; nothing where nobody wrote it down."""
        if self.covered is None:
            return {}
        document: dict[str, object] = {
            "covered": list(map(written, self.covered)),
            "uncovered": list(map(written, self.uncovered)),
        }
        if self.complete_through is not None:
            document["complete_through"] = self.complete_through
        if self.lost:
            document["lost"] = list(map(written, self.lost))
        if self.replicas:
            document["replicas"] = [structs.asdict(each) for each in self.replicas]
        if self.minority:
            document["minority"] = list(self.minority)
        if self.notes:
            document["notes"] = list(self.notes)
        return document

    def to_json(self) -> bytes:
        """Give the JSON document, indented for people."""
        return json.dumps(self.to_json_dict(), indent=2, ensure_ascii=False).encode() + b"\n"

    @classmethod
    def from_json(cls, data: bytes, source: str) -> Report:
        """Read a report; `source` says in errors where it comes from. Raises CorruptionError."""
        return cls.read(ByteStream(read_bytes(data), 0, len(data)), source)

    @classmethod
    def read(cls, stream: ByteStream, source: str, *, figures_only: bool = False) -> Report:
        """Read a report that comes in pieces.

        With `figures_only`, lists that are long are passed over, and left empty, as reports of very
        many ranges are large: nothing may be decided by the lists of such a report.
        """
        list_bytes = _SHORT_LIST if figures_only else stream.end
        return read_struct(stream, cls, source, list_bytes, _NEEDED, _nested)


def _nested(entry: Any) -> Any:
    """An entry as its struct has it: keys, or a lineage, are an object of their own there."""
    if not isinstance(entry, dict):
        return entry
    return entry | {"keys" if "start_key" in entry else "lineage": entry}
