"""Clear the GC fences in a fetched file of write records.

A fence is the commit timestamp of the key's next version. TiKV takes a key for deleted if its
newest record has a fence in the past, so a record must not be restored with a fence that points
beyond the backup. br, and bkctl before 0.18.0, save such records unchanged.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from bkctl.codec.strings import ByteStrings
from bkctl.errors import CorruptionError
from bkctl.mvcc.format.keys import DATA_END
from bkctl.mvcc.format.version_batch import WriteRecords
from bkctl.mvcc.format.write import without_fence
from bkctl.process.folders import write_failure
from bkctl.sst.write.range_filter import write_key_range
from bkctl.storage.scratch import append_iv, open_scratch

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher


def has_fences(values: ByteStrings) -> bool:
    """Return whether any of the write records has a GC fence."""
    try:
        return bool(len(values) and WriteRecords.read(values).fences.any())
    except CorruptionError:
        return any(_cleared(each) != each for each in values.tolist())


def clear_fences(path: Path, name: str, advance: Callable[[], None], cipher: Cipher | None) -> None:
    """Replace a file by a copy without fences. It can be a hard link to the backup's own file."""
    copy = path.with_suffix(".cleared")
    with open_scratch(path, cipher) as reader:
        done = write_key_range(reader, name, copy, b"", DATA_END, advance, _cleared, cipher=cipher)
    if done is not None:
        append_iv(copy, done.cipher_iv)
    try:
        copy.replace(path)
    except OSError as e:
        raise write_failure(path, "the local copy of a backup file cannot be written", e) from None


def _cleared(value: bytes) -> bytes:
    try:
        return without_fence(value)
    except CorruptionError:
        return value  # A record that only a newer TiKV understands is restored as it is.
