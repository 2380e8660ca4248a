"""Copy the surviving records of a backup's damaged SST files into valid files in a local directory.

A write CF file is repaired together with its default CF file. A write record whose value is lost
is left out. If an older backup may have the key, the record becomes a delete instead, so that the
outdated value is not read in its place. Copies of encrypted files are encrypted too.
"""

from __future__ import annotations

import contextlib
import struct
import uuid
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec.structs import replace

from bkctl.codec.varint import encode_uvarint
from bkctl.keys import KeyRange, KeySet
from bkctl.mvcc.format.keys import TS_SIZE, encode_ts, split_versioned
from bkctl.mvcc.format.write import DELETE, PUT, parse_write
from bkctl.process.folders import temp_file_errors
from bkctl.repository.backup_dir.encryption import check_key, plain_reader
from bkctl.repository.backupmeta.meta import BackupFile
from bkctl.repository.catalog.loaded_chain import LoadedBackup
from bkctl.repository.read.lost_keys import Loss
from bkctl.repository.read.repaired_chain import RepairedDir, Replacement
from bkctl.repository.read.surviving_records import Record, SurvivingRecords, describe_damage
from bkctl.sst.format.file_reader import CachedReader
from bkctl.sst.read.reader import SstReader
from bkctl.sst.write.writer import Compression, SstWriter
from bkctl.storage.scratch import creating_scratch, open_scratch, scratch_cipher
from bkctl.store.datadir.store_ident import has_plain_keys

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher

_BATCH_BYTES = 1 << 20
_KEY_HEAD = struct.Struct("<I?")
_PAST_ALL = b"\xff"


class FileRepair:
    """Checks and repairs the files of one key range of a backup.

    After `check` and `repair`:

    - `damage`: what is wrong with each damaged file, by file name.
    - `replacements`: the copy of each repaired file, or None if none of its records survive.
    - `lost`: the key ranges in which it is unknown which keys the backup had.
    """

    def __init__(
        self,
        backup: LoadedBackup,
        main: BackupFile,
        default: BackupFile | None,
        cipher: Cipher | None,
        folder: Path,
    ) -> None:
        """Prepare to repair `main`, a write CF or RawKV file, and its `default` CF file."""
        self._backup_dir, self._meta, self._cipher = backup.backup_dir, backup.meta, cipher
        self.main, self._default, self._folder = main, default, folder
        self._lost_keys: Path | None = None
        self._scratch: Cipher | None = None
        self._lacks_values = False
        self.damage: dict[str, str] = {}
        self.replacements: dict[str, Replacement | None] = {}
        self.lost: list[Loss] = []
        self.lost_values_reason = (
            f"{backup.name}/{main.name}: the value is missing from the default column family"
        )

    def check(self) -> None:
        """Read the files to find out whether they are damaged."""
        for file in filter(None, (self.main, self._default)):
            if what := describe_damage(self._backup_dir, file, self._cipher):
                self.damage[file.name] = what
            else:
                check_key(self._backup_dir.where, self._backup_dir.open_file, [file], self._cipher)
        if not self.damage and not self._meta.is_raw_kv:
            # The count of a write CF file omits the keys whose values are in the default CF.
            needed = self._count(self.main) - self.main.total_kvs
            self._lacks_values = needed > (self._count(self._default) if self._default else 0)

    def repair(self, in_older: KeySet) -> None:
        """Copy the readable records of the corrupt files into new SST files.

        `in_older` has the keys that older backups may have. If such a key has lost its value, a
        delete is written, so that an outdated value is not read instead.
        """
        main, default = self.main, self._default
        if not self.damage and not self._lacks_values:
            return
        has_all_values = not self._lacks_values
        if default is not None and default.name in self.damage:
            values = self._surviving(default)
            self._replace(default, values.read(self._cipher, default.total_kvs))
            if values.lost:
                has_all_values = False
                self.lost_values_reason = f"the value is lost: {values.lost[0].reason}"
        if main.name in self.damage:
            surviving = self._surviving(main)
            count = main.total_kvs + (default.total_kvs if default else 0)
            records, self.lost = surviving.read(self._cipher, count), surviving.lost
        elif has_all_values:
            return
        else:
            records = self._records(main)
        self._replace(main, records if self._meta.is_raw_kv else self._valued(records, in_older))

    def keys_of_lost_values(self) -> Iterator[tuple[bytes, bool]]:
        """Yield in order each raw user key whose value is lost.

        The second item is True if the previous key of the file has lost its value too.
        """
        if self._lost_keys is None:
            return
        with open_scratch(self._lost_keys, self._scratch) as stored:
            file, at = CachedReader(stored), 0
            while at < file.size:
                size, follows = _KEY_HEAD.unpack(file.read(at, _KEY_HEAD.size, file.size))
                at += _KEY_HEAD.size + size
                yield file.read(at - size, size, file.size), follows

    def _valued(self, records: Iterable[Record], in_older: KeySet) -> Iterator[Record]:
        """Yield the write CF records whose values survive, and save the keys of lost values.

        If such a key is in `in_older`, yield a delete to hide the value in an older backup.
        """
        values = iter(()) if self._default is None else self._records(self._default)
        value_key, follows, ranges_lost = b"", False, 0
        self._lost_keys = self._folder / f"{uuid.uuid4().hex}.keys"
        self._scratch = scratch_cipher(self._cipher is not None)
        with (
            temp_file_errors(self._folder),
            creating_scratch(self._lost_keys, self._scratch) as add_lost,
        ):
            for data_key, stored in records:
                record, has_value = parse_write(stored), True
                if record.write_type == PUT and record.short_value is None:
                    wanted = data_key[:-TS_SIZE] + encode_ts(record.start_ts)
                    while value_key < wanted:
                        value_key = next(values, (_PAST_ALL, b""))[0]
                    has_value = value_key == wanted
                if has_value:
                    yield data_key, stored
                else:
                    raw_key = split_versioned(data_key)[0]
                    follows = follows and ranges_lost == len(self.lost)
                    add_lost(_KEY_HEAD.pack(len(raw_key), follows) + raw_key)
                    if in_older.has(KeyRange(raw_key, raw_key + b"\0")):
                        yield data_key, bytes([DELETE]) + encode_uvarint(record.start_ts)
                follows, ranges_lost = not has_value, len(self.lost)

    def _surviving(self, file: BackupFile) -> SurvivingRecords:
        is_plain = has_plain_keys(self._meta.is_raw_kv, self._meta.api_version)
        damage = self.damage[file.name]
        return SurvivingRecords(self._backup_dir, file, damage, has_plain_keys=is_plain)

    def _count(self, file: BackupFile) -> int:
        with self._backup_dir.open_file(file.name) as stored:
            sst = SstReader(plain_reader(stored, file, self._cipher), file.name)
            return sst.properties.num_entries

    def _records(self, file: BackupFile) -> Iterator[Record]:
        """Yield the records of an intact file, or those of its copy if it has been repaired."""
        backup_dir = RepairedDir(self._backup_dir, self.replacements)
        if (current := backup_dir.entry_of(file)) is not None:
            with backup_dir.open_file(file.name) as stored:
                reader = plain_reader(stored, current, self._cipher)
                yield from SstReader(reader, file.name).entries()

    def _replace(self, file: BackupFile, records: Iterable[Record]) -> None:
        path = self._folder / f"{uuid.uuid4().hex}.sst"
        cipher = self._cipher.of(file.key_check) if self._cipher and file.cipher_iv else None
        writer = SstWriter(path, Compression(), cipher=cipher, has_free_core=False)
        with contextlib.ExitStack() as unfinished:
            unfinished.callback(writer.abandon)
            is_empty = True
            for batch in _batches(records):
                writer.write(*zip(*batch, strict=True))
                is_empty = False
            if is_empty:
                self.replacements[file.name] = None
                return
            done = writer.finish()
            unfinished.pop_all()
        entry = replace(
            file,
            sha256=done.sha256,
            size=done.size,
            cipher_iv=done.cipher_iv,
            chunk_tags=done.chunk_tags,
        )
        self.replacements[file.name] = Replacement(path, entry)


def _batches(records: Iterable[Record]) -> Iterator[list[Record]]:
    batch, size = list[Record](), 0
    for record in records:
        batch.append(record)
        size += len(record[0]) + len(record[1])
        if size >= _BATCH_BYTES:
            yield batch
            batch, size = [], 0
    if batch:
        yield batch
