"""Turn a cluster's memtables into SST files, and its directories into archives."""

from __future__ import annotations

import json
import tarfile
from collections.abc import Iterable
from pathlib import Path

import zstandard

from bkctl.clients.pd import PdClient
from bkctl.codec.proto import debug_service_pb2
from bkctl.codec.proto.debug_service_pb2_grpc import DebugStub


def flush(pd: PdClient) -> None:
    """Flush all stores, with the request that `bkctl.clients.flush` explains."""
    for store in pd.stores():
        for family in ("default", "write", "lock", "raft"):
            request = debug_service_pb2.CompactRequest(
                db=debug_service_pb2.KV, cf=family, to_key=b"\0", threads=1
            )
            DebugStub(pd.channels.to(store.address)).Compact(request, timeout=120)


def pack(archive: Path, folders: Iterable[Path]) -> None:
    """Archive directories without their owners, and without RocksDB's info logs."""

    def neutral(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
        member.uid, member.gid, member.uname, member.gname = 0, 0, "", ""
        return None if member.name.endswith((".info", "/LOG")) else member

    # The window spans all stores, so that a second replica costs little.
    level = zstandard.ZstdCompressionParameters.from_level(17, window_log=25, enable_ldm=True)
    with (
        zstandard.open(archive, "wb", zstandard.ZstdCompressor(compression_params=level)) as file,
        tarfile.open(fileobj=file, mode="w|") as tar,
    ):
        for folder in folders:
            tar.add(folder, folder.name, filter=neutral)


def write_json(path: Path, document: object) -> None:
    """Write a document, compressed if the name ends in .zst."""
    if path.suffix == ".zst":
        path.write_bytes(zstandard.compress(json.dumps(document).encode(), 17))
    else:
        path.write_text(json.dumps(document, indent=1) + "\n")
