"""Write the Raft log of a store that was killed before it applied its newest entries."""

from __future__ import annotations

import struct
from bisect import bisect_right
from collections.abc import Mapping
from pathlib import Path

from bkctl.codec.proto import raft_cmdpb_pb2, raft_serverpb_pb2
from tests.raft.raft_log.writer import Batch, FileWriter, entry

Records = dict[tuple[int, bytes], bytes | None]
"""Values by family and key. None is a delete."""

CONF_VER = 5
_FAMILY_NAMES = ("", "lock", "write")
_TERM = 6
_WRITES_PER_ENTRY = 256


def write_raft_log(
    folder: Path, region_ids: Mapping[bytes, int], applied: int, unapplied: Records
) -> dict[bytes, bytes]:
    """Write the records `unapplied` as committed entries after the index `applied`.

    `region_ids` has the Regions by start key; their number is also their epoch's version. Return
    the records of the raft CF with their apply states.
    """
    starts = sorted(region_ids)
    commands: dict[bytes, list[raft_cmdpb_pb2.RaftCmdRequest]] = {start: [] for start in starts}
    for (family, key), value in unapplied.items():
        start = starts[bisect_right(starts, key[1:]) - 1]
        own = commands[start]
        if not own or len(own[-1].requests) == _WRITES_PER_ENTRY:
            epoch = {"conf_ver": CONF_VER, "version": len(starts)}
            header = {"region_id": region_ids[start], "term": _TERM, "region_epoch": epoch}
            own.append(raft_cmdpb_pb2.RaftCmdRequest(header=header))
        place = {"cf": _FAMILY_NAMES[family], "key": key[1:]}
        if value is None:
            own[-1].requests.add(cmd_type=raft_cmdpb_pb2.Delete, delete=place)
        else:
            own[-1].requests.add(cmd_type=raft_cmdpb_pb2.Put, put=place | {"value": value})
    folder.mkdir(exist_ok=True)
    file, apply_states = FileWriter(folder, 1), {}
    for start, region_id in region_ids.items():
        last = applied
        for last, command in enumerate(commands[start], applied + 1):
            entries = [entry(last, _TERM, command.SerializeToString())]
            file.add(Batch().entries(region_id, last, entries), compress=len(entries[0]) > 8192)
        hard_state = {"term": _TERM, "commit": last}
        state = raft_serverpb_pb2.RaftLocalState(last_index=last, hard_state=hard_state)
        file.add(Batch().put(region_id, b"R", state.SerializeToString()))
        truncated = {"index": applied, "term": _TERM}
        apply = raft_serverpb_pb2.RaftApplyState(applied_index=applied, truncated_state=truncated)
        apply_states[b"\x01\x02" + struct.pack(">QB", region_id, 3)] = apply.SerializeToString()
    file.write()
    FileWriter(folder, 1, "rewrite").write()
    return apply_states
