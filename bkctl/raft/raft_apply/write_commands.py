"""Applies the write requests of a Raft command to the KV store.

    Put, Delete     buffered, so that either all or none of a command's take effect
    DeleteRange     applied immediately, even if the rest of the command is rejected
    IngestSST       applied immediately, and so before the command's puts

This matches exec_write_cmd, handle_* and write_to_db in TiKV's
components/raftstore/src/store/fsm/apply.rs.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from operator import attrgetter
from pathlib import Path

from bkctl.codec.proto import import_sstpb_pb2, metapb_pb2, raft_cmdpb_pb2
from bkctl.raft.raft_apply.kv import KvStore
from bkctl.raft.raft_apply.replica import ContradictionError, RejectedError, Replica
from bkctl.raft.raft_log.unsupported import unknown_number
from bkctl.store.datadir.damage import DATA_END, DATA_START

DEFAULT, WRITE = "default", "write"
_FAMILIES = frozenset({DEFAULT, "lock", WRITE, "raft"})
_PUT, _DELETE = raft_cmdpb_pb2.Put, raft_cmdpb_pb2.Delete
_SIMPLE, _KIND = frozenset({_PUT, _DELETE}), attrgetter("cmd_type")
_READS = (raft_cmdpb_pb2.Get, raft_cmdpb_pb2.Snap)
_INVALID = (raft_cmdpb_pb2.Invalid, raft_cmdpb_pb2.Prewrite, raft_cmdpb_pb2.ReadIndex)

FindSst = Callable[[str], Path | None]
"""Returns the path of a named file in the store's import directory, or None if it is missing."""


class Writer:
    """An executor of Raft write commands on a KV store."""

    def __init__(self, kv: KvStore, find_sst: FindSst, *, is_trial: bool = False) -> None:
        """Prepare to apply Raft write commands to the KV store `kv`.

        `find_sst` is a function that finds the file named by an IngestSst command. With
        `is_trial`, commands of only puts and deletes are skipped, because they cannot stop a log.
        """
        self._kv, self._find_sst, self._is_trial = kv, find_sst, is_trial

    def execute(self, replica: Replica, requests: Sequence[raft_cmdpb_pb2.Request]) -> None:
        """Apply the write requests of one Raft command to the KV store.

        Raise RejectedError if a request does not match the Region. Raise ContradictionError if an
        SST file to ingest is missing. Raise CorruptionError for a corrupt SST file or a missing
        column family, and UnsupportedLogError for a request of an unknown type.
        """
        if self._is_trial and _SIMPLE.issuperset(map(_KIND, requests)):
            return
        region = replica.region
        start, end = region.start_key, region.end_key
        gathered: list[tuple[str, bytes, bytes | None]] = []
        for request in requests:
            kind = request.cmd_type
            if kind == _PUT:
                put = request.put
                key = put.key
                if key < start or (end and key >= end):
                    raise RejectedError(
                        "the Raft command is rejected: a key in the write command is outside "
                        "the Region"
                    )
                gathered.append((put.cf or DEFAULT, DATA_START + key, put.value))
            elif kind == _DELETE:
                key = request.delete.key
                if key < start or (end and key >= end):
                    raise RejectedError(
                        "the Raft command is rejected: a key in the write command is outside "
                        "the Region"
                    )
                gathered.append((request.delete.cf or DEFAULT, DATA_START + key, None))
            elif kind == raft_cmdpb_pb2.DeleteRange:
                self._delete_range(region, request.delete_range)
            elif kind == raft_cmdpb_pb2.IngestSST:
                self._ingest(region, request.ingest_sst.sst)
            elif kind in _INVALID:
                raise RejectedError(f"a Raft request of type {kind} cannot be applied")
            elif kind not in _READS:
                raise unknown_number("Raft request type", kind, "up to 9")
        for family, key, value in gathered:
            if value is None:
                self._kv.delete(family, key)
            else:
                self._kv.put(family, key, value)

    def _delete_range(
        self, region: metapb_pb2.Region, request: raft_cmdpb_pb2.DeleteRangeRequest
    ) -> None:
        start, end, family = request.start_key, request.end_key, request.cf or DEFAULT
        if end and start >= end:
            raise RejectedError("the DeleteRange request's end key is not after its start key")
        _check_key(region, start)
        if region.end_key and (not end or end > region.end_key):
            raise RejectedError("the DeleteRange request's range extends outside the Region")
        if family not in _FAMILIES:
            raise RejectedError("the DeleteRange request names an unknown column family")
        if not request.notify_only:
            self._kv.delete_range(family, DATA_START + start, DATA_START + end if end else DATA_END)

    def _ingest(self, region: metapb_pb2.Region, sst: import_sstpb_pb2.SSTMeta) -> None:
        if len(sst.uuid) != 16 or sst.cf_name not in (DEFAULT, WRITE):
            raise RejectedError("the SST file to ingest has an invalid UUID or column family")
        theirs, own = sst.region_epoch, region.region_epoch
        if sst.region_id != region.id or (
            (theirs.conf_ver, theirs.version) != (own.conf_ver, own.version)
        ):
            raise RejectedError("the SST file to ingest is for a different Region or epoch")
        _check_key(region, sst.range.start)
        _check_key(region, sst.range.end)
        digits = sst.uuid.hex()
        uuid = "-".join((digits[:8], digits[8:12], digits[12:16], digits[16:20], digits[20:]))
        stem = f"{uuid}_{region.id}_{own.conf_ver}_{own.version}_{sst.cf_name}"
        # The file names since TiKV 7.5 and late patch releases of 6.5 and 7.1, and before them.
        for name in (f"{stem}_2.sst", f"{stem}.sst"):
            path = self._find_sst(name)
            if path is not None:
                self._kv.ingest(sst.cf_name, path, name)
                return
        raise ContradictionError(
            f"the Raft command ingests import/{stem}_2.sst, which no longer exists; back up "
            "another replica"
        )


def _check_key(region: metapb_pb2.Region, key: bytes) -> None:
    """Raise RejectedError if a key (without the `z` prefix) is outside the Region."""
    if key < region.start_key or (region.end_key and key >= region.end_key):
        raise RejectedError(
            "the Raft command is rejected: a key in the write command is outside the Region"
        )
