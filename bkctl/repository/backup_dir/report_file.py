"""Lay out report.json so that its short fields can be read, and checked, without the long ones.

    {
      "format": 10,
      "min_format": 10,                the oldest format whose releases can read the backup
      "name": ...,                     the head: all fields that describe the backup as a whole
      "head_sha256":"<hex>",           of all bytes before this line
      "replicas": [ ... ],             the lists that grow with the cluster, one entry per line
      "sha256":"<hex>"                 of all bytes before this line
    }

Reports before format 10 have neither this order nor the checksums. Later formats must keep the
first three lines and the last two, so that this release can tell them from corruption.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Iterator, Mapping

import msgspec

from bkctl.codec.stream import ReadAt
from bkctl.errors import CorruptionError, ReadError

FORMAT, _MIN_FORMAT = 10, 10
_START = b'{\n  "format": '
_MIN_FORMAT_FIELD = re.compile(rb'"min_format"\s*:\s*(\d{1,9})\s*[,}]')
_HEAD_MARK = b'\n  "head_sha256":"'
_HEAD_END = re.compile(rb'  "head_sha256":"([0-9a-f]{64})",\n')
_END = re.compile(rb'  "sha256":"([0-9a-f]{64})"\n}\n')
_END_BYTES = 80
_NEVER_IN_HEAD = ("replicas", "contents", "lineages", "skipped", "decided_locks", "pace", "notes")
_MOST_HEAD_ENTRIES = 1000
_HEAD_STEP, _MAX_HEAD = 4 << 10, 1 << 20


class TooNewError(ReadError):
    """A later release wrote the backup, in a format that this one must not interpret."""

    kind = "other"


def encode_report(document: Mapping[str, object]) -> bytes:
    """Return the file for a report's fields. A long list may be an iterator."""
    head: dict[str, object] = {"format": FORMAT, "min_format": _MIN_FORMAT}
    rest: dict[str, object] = {}
    for name, value in document.items():
        is_long = isinstance(value, list) and len(value) > _MOST_HEAD_ENTRIES
        (rest if is_long or name in _NEVER_IN_HEAD else head)[name] = value
    data = bytearray(json.dumps(head, indent=2, ensure_ascii=False).encode()[:-2] + b",\n")
    data += b'  "head_sha256":"%b",\n' % _hex_digest(data)
    for name, value in rest.items():
        data += b'  "%b": ' % name.encode()
        if isinstance(value, list | Iterator):
            data += b"["
            for number, entry in enumerate(value):
                data += (b",\n" if number else b"\n") + msgspec.json.encode(entry)
            data += b"],\n"
        else:
            data += msgspec.json.encode(value) + b",\n"
    data += b'  "sha256":"%b"\n}\n' % _hex_digest(data)
    return bytes(data)


def read_head(read_at: ReadAt) -> bytes | None:
    """Return the head as a JSON object, or None unless the report has an intact, known one."""
    data = read_at(0, _HEAD_STEP)
    if _min_format(data) > FORMAT:
        return None
    while data.startswith(_START) and len(data) <= _MAX_HEAD:
        if end := _HEAD_END.search(data):
            head = data[: end.start()]
            return head[:-2] + b"}" if _hex_digest(head) == end[1] else None
        if not (more := read_at(len(data), len(data))):
            break
        data += more
    return None


class ReportCheck:
    """Checks the format and the checksum of a report, all of which is passed to `update`."""

    def __init__(self) -> None:
        self._hash, self._min_format, self._end = hashlib.sha256(), 0, b""
        self._has_head = False

    def update(self, data: bytes | memoryview) -> None:
        """Take the file's next bytes."""
        joined = self._end + data
        self._min_format = self._min_format or _min_format(joined)
        self._has_head = self._has_head or _HEAD_MARK in joined
        self._hash.update(joined[:-_END_BYTES])
        self._end = joined[-_END_BYTES:]

    @property
    def is_too_new(self) -> bool:
        """Whether the bytes so far say that this release cannot read the backup."""
        return self._min_format > FORMAT

    @property
    def is_rewritten(self) -> bool:
        """Whether another program has written the file again, so that its hashes do not apply."""
        return bool(self._min_format) and not self._has_head

    def require_valid(self, where: str) -> None:
        """Raise CorruptionError or TooNewError. Either hash's line shows that the file has them."""
        end = _END.fullmatch(self._end)
        if (end or self._has_head) and (end and end[1].decode()) != self._hash.hexdigest():
            raise CorruptionError(f"{where}: the file does not match its SHA-256, so it is corrupt")
        if self.is_too_new:
            raise TooNewError(
                f"{where}: the backup needs format {self._min_format}, but this bkctl "
                f"knows only the formats up to {FORMAT}; use a newer bkctl"
            )


def rewritten_warning(name: str) -> str:
    """Return the assumption with which the backup `name` is used if its report `is_rewritten`."""
    return (
        f"backup {name}: another program has rewritten report.json, so its checksum no longer "
        "applies. bkctl assumes that no value has changed; if one has, keys can be missing. Put "
        "the original file back"
    )


def _min_format(data: bytes) -> int:
    found = _MIN_FORMAT_FIELD.search(data)
    return int(found[1]) if found else 0


def _hex_digest(data: bytes | bytearray) -> bytes:
    return hashlib.sha256(data).hexdigest().encode()
