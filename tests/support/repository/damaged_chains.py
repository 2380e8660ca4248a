"""Build a backup chain, and corrupt its blocks."""

from __future__ import annotations

import random
from pathlib import Path

from bkctl.keys import ALL_KEYS, KeySet
from bkctl.mvcc.format.keys import versioned_key
from bkctl.repository.catalog.loaded_chain import load_chain
from bkctl.repository.read.chain_reader import ChainReader
from bkctl.repository.read.chain_salvage import salvaging
from bkctl.repository.read.lost_keys import Loss
from bkctl.sst.read.reader import FileReader, SstReader
from bkctl.storage.local import LocalStorage
from tests.support.handmade_backups import MadeBackup, put, write_record

Rows = dict[bytes, bytes]


def key(number: int) -> bytes:
    return b"key%05d" % number


class Chain:
    """A chain whose backups are added one by one. `rows` is the state at its end."""

    def __init__(self, path: Path) -> None:
        self.path, self.names, self.rows = path, list[str](), Rows()
        self._random = random.Random(1)

    def add(self, sizes: dict[int, int | None], *, without_value: int = -1) -> dict[str, Path]:
        """Add a backup with values of these sizes, or deletes; return its files by family."""
        start_ts = 100 * len(self.names)
        made = MadeBackup(self.path, start_version=start_ts, end_version=start_ts + 100)
        writes, values = [], []
        for number, size in sizes.items():
            if size is None:
                self.rows.pop(key(number), None)
                writes.append((versioned_key(key(number), start_ts + 9), write_record(b"D", 5)))
                continue
            value = self.rows[key(number)] = self._random.randbytes(size)
            writes.append(
                put(key(number), start_ts + 9, None if size > 255 else value, start_ts + 5)
            )
            if size > 255 and number != without_value:
                values.append((versioned_key(key(number), start_ts + 5), value))
        for family, records in (("write", writes), ("default", values)):
            if records:
                made.add(family, records)
        made.publish()
        self.names.append(f"b{len(self.names)}")
        folder = made.folder.rename(made.repository / self.names[-1])
        return {file.cf: folder / file.name for file in made.files}

    def salvage(self) -> tuple[Rows, list[Loss]]:
        """Return what is saved and lost, after checking that the two account for every row."""
        with LocalStorage(self.path / "repo") as storage:
            reader = ChainReader(load_chain(storage, self.names))
            with salvaging(reader, self.path) as salvage:
                losses = salvage.examine(ALL_KEYS)
                saved = dict(salvage.reader().pairs(b"", b""))
                repaired = salvage.reader().chain
                assert repaired.summary(repaired.backups[-1]).name == self.names[-1]
        lost = KeySet.of(each.keys for each in losses)
        assert saved == {name: value for name, value in self.rows.items() if name not in lost}
        return saved, losses


def flip(path: Path, offset: int) -> None:
    data = bytearray(path.read_bytes())
    data[offset] ^= 0xFF
    path.write_bytes(data)


def flip_block(path: Path, number: int = 1) -> int:
    """Corrupt a data block, and return the number of its records."""
    with FileReader(path) as reader:
        sst = SstReader(reader, "")
        handle = list(sst.blocks())[number]
        count = len(sst.read_entries(handle)[0])
    flip(path, handle.offset + 20)
    return count
