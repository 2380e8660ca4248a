"""Read the entries that remain in a corrupt `file.dict` (see `file_dict` for the format).

A record has its own checksum, so reading resumes at the next valid one. The initial entries share
one checksum; each that still parses is kept. A wrong key or IV cannot produce wrong rows, because
nothing that it decrypts matches its own checksum.
"""

from __future__ import annotations

import re
import zlib
from contextlib import suppress

from bkctl.codec.proto import encryptionpb_pb2
from bkctl.codec.proto.strict import parse
from bkctl.codec.varint import decode_uvarint
from bkctl.errors import CorruptionError

# The lengths of the name and the info (below 4096 and 256), and the type of an insertion.
_RECORD = re.compile(rb"(?=.{4}[\x00-\x0f].\x00.\x01)", re.DOTALL)
# The tag and length of a map entry, and the tag of its key.
_ENTRY = re.compile(rb"(?=\x0a[\x80-\xff]?[\x00-\x7f]\x0a)")
_RECORD_HEADER = 9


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
