"""Find write records without a default CF value, and default CF values without a write record.

Both files are in key order with one version per key, so they are merged as streams. If a block of
one file cannot be read, the other file's records in that range are skipped: their counterparts may
be in the block, which has already been reported as corrupt.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING

from msgspec import Struct

from bkctl.errors import CorruptionError
from bkctl.mvcc.check.backup_entries import long_value_keys
from bkctl.mvcc.format.keys import TS_SIZE, split_versioned
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.encryption import plain_reader
from bkctl.repository.backupmeta.meta import BackupFile
from bkctl.sst.read.reader import SstReader
from bkctl.storage.base import open_whole
from bkctl.user_data import private_key

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher

MAX_REPORTED = 1000

_Pick = Callable[[Sequence[bytes], Sequence[bytes]], Sequence[bytes]]


def unmatched_values(
    backup_dir: BackupDir,
    write_file: BackupFile | None,
    default_file: BackupFile | None,
    cipher: Cipher | None = None,
) -> Iterator[tuple[str, str]]:
    """Check that the write CF file and the default CF file of a key range match each other.

    Yield (file name, problem) for each mismatch. Either file may be None. After `MAX_REPORTED`
    mismatches, yield a final problem that says that there are more.
    """
    write_name = write_file.name if write_file else None
    default_name = default_file.name if default_file else None
    with contextlib.ExitStack() as opened:

        def stream(file: BackupFile | None, pick: _Pick) -> _KeyStream:
            if file is None:
                return _KeyStream(iter(()))
            stored = opened.enter_context(open_whole(backup_dir.open_file, file.name, file.size))
            reader = plain_reader(stored, file, cipher)
            return _KeyStream(_key_batches(partial(SstReader, reader, file.name), pick))

        differences = _differences(
            stream(write_file, long_value_keys), stream(default_file, lambda keys, values: keys)
        )
        for count, (default_key, is_wanted) in enumerate(differences):
            file_name = (write_name if is_wanted else default_name) or ""
            if count == MAX_REPORTED:
                yield (
                    file_name,
                    (
                        f"more than {MAX_REPORTED} default CF values and write records do not "
                        "match; "
                        "the rest are not listed"
                    ),
                )
                return
            key_text = _describe_key(default_key)
            if is_wanted:
                place = default_name or "the backup"
                yield file_name, f"the value of {key_text} is missing from {place}"
            else:
                place = write_name or "the backup"
                yield (
                    file_name,
                    f"the value of {key_text} is not referenced by any write record in {place}",
                )


class _Gap(Struct, frozen=True):
    """The key range `(after, up_to]` of corrupt blocks in an SST file.

    `up_to` is None if the range extends to the end of the file.
    """

    after: bytes
    up_to: bytes | None

    def may_hold(self, default_key: bytes) -> bool:
        """Return whether this corrupt key range could contain `default_key`, at any timestamp."""
        user_key = default_key[:-TS_SIZE]
        begins = user_key + b"\xff" * TS_SIZE > self.after
        return begins and (self.up_to is None or user_key + bytes(TS_SIZE) <= self.up_to)


_Batch = tuple[Sequence[bytes], _Gap | None]


class _KeyStream:
    """A cursor over the keys of an SST file. It skips corrupt SST blocks.

    `head` is the current key, or None at the end of the file. `may_have_lost` tells whether a key
    that was not found could have been in a skipped block.
    """

    def __init__(self, batches: Iterator[_Batch]) -> None:
        self._batches = batches
        self._keys: Iterator[bytes] = iter(())
        self._gaps: list[_Gap] = []
        self.head: bytes | None = None
        self.advance()

    def advance(self) -> None:
        """Move `head` to the next readable key of the SST file, or set it to None at the end."""
        if self.head is not None:
            self._gaps = []
        self.head = next(self._keys, None)
        while self.head is None:
            batch = next(self._batches, None)
            if batch is None:
                return
            keys, gap = batch
            if gap is not None:
                self._gaps.append(gap)
            self._keys = iter(keys)
            self.head = next(self._keys, None)

    def may_have_lost(self, default_key: bytes) -> bool:
        """Return whether `default_key` could be in a corrupt SST block right before the cursor."""
        return any(gap.may_hold(default_key) for gap in self._gaps)


def _key_batches(open_sst: Callable[[], SstReader], pick: _Pick) -> Iterator[_Batch]:
    """Read an SST file, and yield (keys, gap) for each readable data block.

    `keys` is the result of `pick(block_keys, block_values)`. `gap` is normally None. If corrupt
    blocks were skipped to reach this block, it is their key range. If the file ends with corrupt
    blocks, the last item has a gap and no keys.
    """
    last = b""
    gap_start: bytes | None = None
    try:
        sst = open_sst()
        shape = sst.properties.index
        for partition in sst.index_partitions(shape):
            for entry in sst.partition_entries(partition, shape):
                try:
                    keys, values = sst.read_entries(entry.handle)
                except CorruptionError:
                    gap_start = last if gap_start is None else gap_start
                else:
                    gap = None if gap_start is None else _Gap(gap_start, last)
                    gap_start = None
                    yield pick(keys, values), gap
                last = entry.separator
    except CorruptionError:
        gap_start = last if gap_start is None else gap_start
    if gap_start is not None:
        yield (), _Gap(gap_start, None)


def _differences(wanted: _KeyStream, present: _KeyStream) -> Iterator[tuple[bytes, bool]]:
    """Compare two sorted key streams, and yield each key that only one of them has.

    Yield (key, True) for a key only in `wanted`, and (key, False) for a key only in `present`. A
    key is not reported if a corrupt SST block could explain its absence.
    """
    while (want := wanted.head) is not None or present.head is not None:
        have = present.head
        if want == have:
            wanted.advance()
            present.advance()
        elif want is not None and (have is None or want < have):
            if not present.may_have_lost(want):
                yield want, True
            wanted.advance()
        elif have is not None:
            if not wanted.may_have_lost(have):
                yield have, False
            present.advance()


def _describe_key(default_key: bytes) -> str:
    try:
        raw_key, start_ts = split_versioned(default_key)
    except CorruptionError:
        return f"stored key {private_key(default_key)}"
    return f"key {private_key(raw_key)} at start_ts {start_ts}"
