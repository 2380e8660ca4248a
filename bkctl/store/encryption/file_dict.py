"""Read `file.dict`, which records how each file is encrypted, by its path as TiKV saw it.

    version 1   header | EncryptedContent that is not encrypted: a FileDictionary
    version 2   header | FileDictionary | record | record …

    record      crc32 of what follows the 9 bytes (4, BE) | name's length (2, BE)
                | info's length (2, BE) | 1 insert, 2 remove | name | FileInfo (insert only)

TiKV appends a record before it creates a file and after it removes one, and occasionally rewrites
the dictionary (see `envelope` for the header). A final record that is truncated or has a wrong
checksum was being written during a crash, and is ignored. Any other corruption is an error. TiKV
applies the same rules.

In salvage mode, the entries that remain in a corrupt dictionary are read.
A record has its own checksum, so reading resumes at the next valid one. The initial entries share
one checksum; each that still parses is kept. A wrong key or IV cannot produce wrong rows, because
nothing that it decrypts matches its own checksum.

Source: TiKV's components/encryption, file_dict_file.rs.
"""

from __future__ import annotations

import os
import re
import zlib
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

from bkctl.codec.proto import encryptionpb_pb2
from bkctl.codec.proto.strict import has_unknown_fields, parse
from bkctl.codec.varint import decode_uvarint
from bkctl.errors import CorruptionError, SourceError
from bkctl.process.files.reads import retried, retried_pread
from bkctl.process.files.small import open_regular
from bkctl.process.host.host_errors import read_failure
from bkctl.store.encryption.envelope import HEADER_SIZE, LOG_VERSION, open_envelope, parse_header
from bkctl.store.encryption.master_key import MasterKeys

FILE_DICT = "file.dict"
_RECORD_HEADER = 9
_INSERT, _REMOVE = 1, 2
_CHUNK = 1 << 20
# Each file and each record takes about 100 bytes; TiKV allows a million removal records.
_MAX_BYTES, _MAX_CONTENT = 2 << 30, 256 << 20

# The lengths of the name and the info (below 4096 and 256), and the type of an insertion.
_RECORD = re.compile(rb"(?=.{4}[\x00-\x0f].\x00.\x01)", re.DOTALL)
# The tag and length of a map entry, and the tag of its key.
_ENTRY = re.compile(rb"(?=\x0a[\x80-\xff]?[\x00-\x7f]\x0a)")


class FileDictionary:
    """TiKV's `file.dict`, which records the encryption method, key ID and IV of each file.

    A running TiKV keeps changing the file, so the entries are those of the last `refresh`.
    """

    def __init__(
        self, path: Path, master_keys: MasterKeys, repairs: list[str] | None = None
    ) -> None:
        """Prepare to read `path`; with `repairs`, corruption is noted there instead of raised."""
        self.path, self._repairs = path, repairs
        self.is_salvaged = False
        self._master_keys = master_keys
        # Kept open so that its inode number is not reused for another file.
        self._file: BinaryIO | None = None
        self._infos: dict[str, bytes] = {}
        self._is_log = False
        self._read_to = 0

    def close(self) -> None:
        """Close the file; safe to call twice."""
        if self._file is not None:
            self._file.close()
            self._file = None

    def refresh(self) -> None:
        """Read new entries; raise CorruptionError or SourceError if the file cannot be read."""
        if self.is_salvaged:
            return
        try:
            self._refresh()
        except CorruptionError as e:
            if self._repairs is None or self._file is None:
                raise
            self._salvage(self._file, e.problem)
            if not self._infos:
                raise
        else:
            # A corrupt length makes a record in the middle look like a truncated last one.
            if self._repairs is not None and self._is_log and self._file is not None:
                rest = self._read(self._read_to, retried(os.fstat, self._file.fileno()).st_size)
                if remaining_entries(rest):
                    self._salvage(
                        self._file, f"{self.path}: corrupt record at offset {self._read_to}"
                    )

    def _salvage(self, file: BinaryIO, problem: str) -> None:
        assert self._repairs is not None
        self._infos = remaining_entries(self._read(0, retried(os.fstat, file.fileno()).st_size))
        self.is_salvaged = True
        self._repairs.append(f"{problem}; the remaining entries of the file dictionary are used")

    def _refresh(self) -> None:
        try:
            file = self._file
            if file is None or not os.path.samestat(
                retried(os.fstat, file.fileno()), os.stat(self.path)
            ):
                self.close()
                self._file = os.fdopen(open_regular(self.path, _MAX_BYTES), "rb", buffering=0)
                self._read_all(self._file)
            if self._is_log:
                self._read_records()
        except FileNotFoundError:
            raise CorruptionError(
                f"{self.path}: the file dictionary is missing, although the key dictionary "
                "exists; cannot determine which files of the store are encrypted"
            ) from None
        except OSError as e:
            raise read_failure(f"{self.path}: the file dictionary", e) from None

    def names(self) -> Iterator[str]:
        """Iterate over the paths of all listed files, as TiKV saw them."""
        return iter(self._infos)

    def encrypted_names(self) -> Iterator[str]:
        """Yield the paths of the listed files that are encrypted."""
        plaintext = encryptionpb_pb2.PLAINTEXT
        for name in self._infos:
            info = self.get(name)
            if info is not None and info.method != plaintext:
                yield name

    def get(self, name: str) -> encryptionpb_pb2.FileInfo | None:
        """Return the encryption method, key ID and IV of the file that TiKV knows as `name`.

        Return None if the file is not listed, which means that it is not encrypted.
        """
        content = self._infos.get(name)
        if content is None:
            return None
        try:
            return parse(encryptionpb_pb2.FileInfo, content)
        except CorruptionError as e:
            raise CorruptionError(
                f"{self.path}: the file dictionary is corrupt: invalid entry for {name!a}: {e}"
            ) from None

    def _read_all(self, file: BinaryIO) -> None:
        """Read the header of `file.dict` and the initial set of file entries that follows it."""
        header = parse_header(self._read(0, HEADER_SIZE), self.path)
        left = retried(os.fstat, file.fileno()).st_size - HEADER_SIZE
        self._is_log = header.version == LOG_VERSION
        if header.size > _MAX_CONTENT:
            raise CorruptionError(
                f"{self.path}: the file dictionary is corrupt: its header declares "
                f"{header.size:,} bytes of content, but the limit is {_MAX_CONTENT:,}"
            )
        content = self._read(HEADER_SIZE, min(left, header.size) if self._is_log else left)
        header.check(content, self.path)
        if not self._is_log:
            content = open_envelope(content, self.path, self._master_keys)
        try:
            dictionary = parse(encryptionpb_pb2.FileDictionary, content)
        except CorruptionError as e:
            raise CorruptionError(
                f"{self.path}: the file dictionary, TiKV's list of encrypted files, is corrupt: {e}"
            ) from None
        if has_unknown_fields(dictionary):
            raise SourceError(
                f"{self.path}: the file dictionary has fields that bkctl does not know; it was "
                "probably written by a newer TiKV, so use a newer bkctl"
            )
        self._infos = {n: info.SerializeToString() for n, info in dictionary.files.items()}
        self._read_to = HEADER_SIZE + header.size

    def _read_records(self) -> None:
        """Load the changes that TiKV has appended to `file.dict` since the last read."""
        rest = b""
        while chunk := self._read(self._read_to + len(rest), _CHUNK):
            rest += chunk
            used = self._take_records(rest)
            self._read_to += used
            rest = rest[used:]

    def _take_records(self, data: bytes) -> int:
        """Update the file entries from `data`, the records that TiKV appended to `file.dict`.

        Return the number of bytes parsed. A partly written last record is left unparsed.
        """
        pos = 0
        while pos + _RECORD_HEADER <= len(data):
            name_start = pos + _RECORD_HEADER
            name_end = name_start + int.from_bytes(data[pos + 4 : pos + 6], "big")
            end = name_end + int.from_bytes(data[pos + 6 : pos + 8], "big")
            if end > len(data):
                break
            if zlib.crc32(data[name_start:end]) != int.from_bytes(data[pos : pos + 4], "big"):
                if end == len(data):
                    break  # a bad final record is a torn write, not corruption
                raise self._damaged(pos, "checksum mismatch")
            self._take(data[pos + 8], data[name_start:name_end], data[name_end:end], pos)
            pos = end
        return pos

    def _take(self, kind: int, name: bytes, info: bytes, pos: int) -> None:
        try:
            decoded = name.decode()
        except UnicodeDecodeError:
            raise self._damaged(pos, "the file name is not valid UTF-8") from None
        if kind == _INSERT:
            self._infos[decoded] = info
        elif kind != _REMOVE:
            raise self._damaged(pos, f"unknown record type {kind}")
        elif self._infos.pop(decoded, None) is None:
            raise self._damaged(
                pos, f"the record removes {decoded!a}, which is not in the dictionary"
            )

    def _damaged(self, pos: int, what: str) -> CorruptionError:
        return CorruptionError(
            f"{self.path}: corrupt record at offset {self._read_to + pos}: {what}, so TiKV's list "
            "of encrypted files cannot be read"
        )

    def _read(self, offset: int, length: int) -> bytes:
        assert self._file is not None
        pieces = []
        while length > 0 and (piece := retried_pread(self._file.fileno(), length, offset)):
            pieces.append(piece)
            offset, length = offset + len(piece), length - len(piece)
        return b"".join(pieces)


def remaining_entries(content: bytes) -> dict[str, bytes]:
    """Return the serialized FileInfo by file name, for each entry that can be found in `content`.

    Removals are ignored: the entry of a file that no longer exists is never looked up.
    """
    infos: dict[str, bytes] = {}
    for match in _ENTRY.finditer(content):
        with suppress(CorruptionError):
            length, start = decode_uvarint(content, match.start() + 1)
            entry = parse(encryptionpb_pb2.FileDictionary, content[match.start() : start + length])
            for name, info in entry.files.items():
                if info.method in encryptionpb_pb2.EncryptionMethod.values() and info.iv:
                    infos[name] = info.SerializeToString()
    for match in _RECORD.finditer(content):
        at = match.start()
        start = at + _RECORD_HEADER
        name_end = start + int.from_bytes(content[at + 4 : at + 6], "big")
        end = name_end + content[at + 7]
        is_valid = zlib.crc32(content[start:end]) == int.from_bytes(content[at : at + 4], "big")
        if is_valid and name_end > start:
            infos[content[start:name_end].decode("utf-8", "replace")] = content[name_end:end]
    return infos
