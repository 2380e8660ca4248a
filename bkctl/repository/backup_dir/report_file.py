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
first three lines and the last two, so that this release can tell them from corruption. A file that
a JSON tool has reformatted is valid if its fields, laid out in this way again, have the same hash.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Iterator, Mapping
from operator import eq

import msgspec

from bkctl.codec.stream import ReadAt
from bkctl.errors import CorruptionError, UnknownFormatError
from bkctl.user_data import unmarked_json

FORMAT, _MIN_FORMAT = 10, 10
"""The format of a plaintext backup."""
_NEWEST_FORMAT = 11
SEALED_FIELD = "sealed"
_START = b'{\n  "format": '
_MIN_FORMAT_FIELD = re.compile(rb'"min_format"\s*:\s*(\d{1,9})\s*[,}]')
_HEAD_MARK = b'"head_sha256"'
_HEAD_END = re.compile(rb'  "head_sha256":"([0-9a-f]{64})",\n')
_END = re.compile(rb'  "sha256":"([0-9a-f]{64})"\n}\n')
_END_BYTES = 80
_NEVER_IN_HEAD = (
    *("replicas", "contents", "lineages", "skipped", "decided_locks", "pace", "notes"),
    SEALED_FIELD,
)
_ALWAYS_IN_HEAD = "adopted"
# Longer lists follow the head, so that the head stays cheap to read.
MOST_HEAD_ENTRIES = 1000
_HEAD_STEP, _MAX_HEAD = 4 << 10, 1 << 20
# The time to find a flipped bit grows with the square of the size, and is seconds at this one.
_MAX_REPAIRED = 32 << 10
_LONG_LIST = re.compile(
    rb'^  "(?:covered|uncovered|gaps|lost|uncertain|keyspaces)": \[\n.*?\],\n(?=  )',
    re.DOTALL | re.MULTILINE,
)


class Seal(msgspec.Struct, frozen=True):
    """The fields that describe the file itself."""

    format: int
    min_format: int
    sha256: str

    def matches(self, data: bytes) -> bool:
        """Return whether `data`, a result of `encode_report`, is the file that was sealed."""
        return self.sha256.encode() == _hex_digest(data[:-_END_BYTES])


ENCRYPTED_SEAL = Seal(_NEWEST_FORMAT, _NEWEST_FORMAT, "")


def encode_report(document: Mapping[str, object], seal: Seal | None = None) -> bytes:
    """Return the file for a report's fields. A long list may be an iterator."""
    seal = seal or Seal(FORMAT, _MIN_FORMAT, "")
    head: dict[str, object] = {"format": seal.format, "min_format": seal.min_format}
    rest: dict[str, object] = {}
    for name, value in unmarked_json(dict(document)).items():
        is_long = isinstance(value, list) and len(value) > MOST_HEAD_ENTRIES
        is_in_head = name == _ALWAYS_IN_HEAD or not (is_long or name in _NEVER_IN_HEAD)
        (head if is_in_head else rest)[name] = value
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


def head_of(data: bytes) -> bytes:
    """Return the bytes of a report before the hash of its head, or b"" if it has none."""
    end = _HEAD_END.search(data)
    return data[: end.start()] if end else b""


def read_head(read_at: ReadAt) -> bytes | None:
    """Return the head as a JSON object, or None unless the report has an intact, known one."""
    data = read_at(0, _HEAD_STEP)
    if _min_format(data) > _known_format():
        return None
    while data.startswith(_START) and len(data) <= _MAX_HEAD:
        if end := _HEAD_END.search(data):
            head = data[: end.start()]
            return head[:-2] + b"}" if _hex_digest(head) == end[1] else None
        if not (more := read_at(len(data), len(data))):
            break
        data += more
    return None


def salvage(data: bytes, head_sha256: bytes = b"") -> tuple[bytes, bool] | None:
    """Return the fields of a corrupt report that decide about data, as a JSON object.

    The second result says whether a hash covers all of them, which it does not for long lists.
    Return None if the head has more damage than one flipped bit. With the authenticated
    `head_sha256`, only a head with that hash is used, and nothing after it.
    """
    end = _HEAD_END.search(data, 0, _MAX_HEAD)
    if end is None or _hex_digest(data[: end.start()]) != end[1]:
        if (repaired := _with_repaired_head(data)) is None:
            return None
        data, end = repaired, _HEAD_END.search(repaired)
    if end is None or _min_format(head := data[: end.start()]) > _known_format():
        return None
    needed = b"".join(_LONG_LIST.findall(data, end.end()))
    if head_sha256 and hashlib.sha256(head).digest() != head_sha256:
        return None
    (check := ReportCheck()).update(data)
    fields = json.loads(head[:-2] + b"}")
    is_in_head = fields["status"] == "ok" and fields.keys() >= {"covered", "uncovered", "gaps"}
    if head_sha256:
        has_lists = fields.keys() >= {"covered", "uncovered", "gaps"}
        return (head[:-2] + b"}", is_in_head) if has_lists else None
    return (head + needed)[:-2] + b"}", is_in_head or check.is_unchanged


def _with_repaired_head(data: bytes) -> bytes | None:
    """Return the report with the one bit restored whose flip the head's hash shows, or None."""
    if end := _HEAD_END.search(data, 0, _MAX_REPAIRED):
        head, before = memoryview(data)[: end.start()], hashlib.sha256()
        for at, byte in enumerate(head):
            for other in (bytes([byte ^ 1 << bit]) for bit in range(8)):
                tried = before.copy()
                tried.update(other)
                tried.update(head[at + 1 :])
                if tried.hexdigest().encode() == end[1]:
                    return data[:at] + other + data[at + 1 :]
            before.update(head[at : at + 1])
    # The line with the hash may be the damaged one.
    before, at = hashlib.sha256(), 0
    for line in data[:_MAX_HEAD].splitlines(keepends=True):
        right = b'  "head_sha256":"%b",\n' % before.hexdigest().encode()
        if sum(map(eq, right, data[at : at + len(right)])) == len(right) - 1:
            return data[:at] + right + data[at + len(right) :]
        before.update(line)
        at += len(line)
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
        return self._min_format > _known_format()

    @property
    def is_unchanged(self) -> bool:
        """Whether the file matches its hash, or has no trace of the format that added hashes."""
        if end := _END.fullmatch(self._end):
            return end[1].decode() == self._hash.hexdigest()
        return not (self._has_head or self._min_format)

    def refusal(self, where: str) -> CorruptionError | UnknownFormatError:
        """Return the error for a file that is changed or too new."""
        if self.is_too_new and (self.is_unchanged or not _END.fullmatch(self._end)):
            return UnknownFormatError(
                f"{where}: the backup needs format {self._min_format}, but this bkctl "
                f"knows only the formats up to {_known_format()}; use a newer bkctl"
            )
        return CorruptionError(f"{where}: the file does not match its SHA-256, so it is corrupt")


def _known_format() -> int:
    return max(FORMAT, _NEWEST_FORMAT)


def _min_format(data: bytes) -> int:
    found = _MIN_FORMAT_FIELD.search(data)
    return int(found[1]) if found else 0


def _hex_digest(data: bytes | bytearray) -> bytes:
    return hashlib.sha256(data).hexdigest().encode()
