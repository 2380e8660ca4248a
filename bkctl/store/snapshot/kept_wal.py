"""Define what a snapshot keeps of a stopped store's WAL in the command's `LogCache`.

At first, that is the validated copies of the WAL files. After their replay, it is the new SST files
and the MANIFEST instead. Everything else that opening a store checks is checked each time.
"""

from __future__ import annotations

from msgspec import Struct

from bkctl.store.format.manifest import LiveFile
from bkctl.store.snapshot.wal_copies import WalGap


class Replay(Struct, frozen=True):
    """The result of replaying a WAL into a snapshot.

    - `base`: a digest of what the result depends on, apart from the WAL.
    - `manifest_name`, `manifest`: the snapshot's MANIFEST after the replay.
    - `note`: what the replayer needs in order to continue from there.
    """

    base: bytes
    manifest_name: str
    manifest: bytes
    note: bytes


class KeptWal(Struct, frozen=True):
    """What a snapshot has made of a store's WAL.

    - `logged`: the WAL's last sequence number.
    - `gap`: the WAL's damage, if it has any.
    - `files`: the kept files by name, each with its initialization vector if it is encrypted.
    - `replay`: None if the files are still the copies of the WAL, or `tables`.
    - `tables`: the SST files that were made from the WAL without RocksDB (`wal_tables`).
    """

    logged: int
    gap: WalGap | None
    files: dict[str, bytes]
    replay: Replay | None = None
    tables: tuple[LiveFile, ...] = ()
