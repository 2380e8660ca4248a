"""Compare a rescued backup with the truth, and name each guarantee that it breaks."""

from __future__ import annotations

import hashlib
import json
import zlib
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Mapping
from functools import reduce
from itertools import compress
from operator import xor
from pathlib import Path
from typing import Any

from msgspec import Struct

from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.read.backup_reader import BackupSnapshot
from bkctl.storage.url import open_storage, parse_storage
from tests.system.rescue.truth import Truth, digest

_Ranges = list[tuple[bytes, bytes]]


class Verdict(Struct, frozen=True):
    """The result of a comparison.

    - `saved`: the share of the true rows that the backup has, with the right value.
    - `certain`: the same, without the rows in ranges that are reported as uncertain.
    - `stale`: the number of rows in the backup that are outdated, deleted or never committed.
    - `rows`: the number and a checksum of the saved, the stale, the lost and the uncertain rows.
    - `violations`: a description of each broken guarantee, by its name.
    """

    saved: float
    certain: float
    stale: int
    rows: dict[str, str]
    violations: dict[str, str]


class Comparison:
    """Collects the differences between a backup's rows and the truth."""

    def __init__(self, truth: Truth) -> None:
        self._truth = truth
        self._is_saved = bytearray(len(truth.keys))
        self._wrong: list[bytes] = []
        self._never_committed: list[bytes] = []

    def add_equal(self, span: range) -> None:
        self._is_saved[span.start : span.stop] = b"\1" * len(span)

    def add_rows(self, rows: Iterable[tuple[bytes, bytes]]) -> None:
        truth = self._truth
        for key, value in rows:
            found, position = digest(key, value), bisect_left(truth.keys, key)
            if position < len(truth.keys) and truth.digests[position] == found:
                self._is_saved[position] = 1
                continue
            self._wrong.append(key)
            if found not in truth.committed:
                self._never_committed.append(key)

    def verdict(self, report: Mapping[str, Any], exit_code: int) -> Verdict:
        """Check that the backup's report and exit code disclose every missing or wrong row."""
        truth, uncertain = self._truth, _ranges(report, "uncertain")
        accounted, certain = self._is_saved.copy(), self._is_saved.copy()
        for keys in _ranges(report, "lost", "uncertain", "uncovered"):
            span = truth.span(*keys)
            accounted[span.start : span.stop] = b"\1" * len(span)
        for keys in uncertain:
            span = truth.span(*keys)
            certain[span.start : span.stop] = bytes(len(span))
        offending = {
            "never-committed": self._never_committed,
            "wrong-row": [key for key in self._wrong if not _contains(uncertain, key)],
            "missing-row": self._keys_without(accounted),
            "exit-0-incomplete": self._keys_without(self._is_saved) if exit_code == 0 else [],
        }
        violations = {
            name: f"{len(keys)} rows, from {keys[0].hex().upper()} to {keys[-1].hex().upper()}"
            for name, keys in offending.items()
            if keys
        }
        if exit_code == 0 and (uncertain or report.get("lost")):
            violations["exit-0-partial"] = "the report has lost or uncertain ranges"
        total = len(truth.keys)
        saved = self._is_saved.count(1) / total
        keys_by_kind = {
            "saved": list(compress(truth.keys, self._is_saved)),
            "stale": self._wrong,
            "lost": self._keys_in(_ranges(report, "lost", "uncovered")),
            "uncertain": self._keys_in(uncertain),
        }
        rows = {
            kind: f"{len(keys)} rows, CRC {zlib.crc32(b''.join(keys)):08x}"
            for kind, keys in keys_by_kind.items()
        }
        return Verdict(saved, certain.count(1) / total, len(self._wrong), rows, violations)

    def _keys_in(self, ranges: _Ranges) -> list[bytes]:
        positions = {position for keys in ranges for position in self._truth.span(*keys)}
        return [self._truth.keys[position] for position in sorted(positions)]

    def _keys_without(self, marks: bytearray) -> list[bytes]:
        if 0 not in marks:
            return []
        return [key for key, mark in zip(self._truth.keys, marks, strict=True) if not mark]


def judge(truth: Truth, backup: Path, exit_code: int) -> Verdict:
    """Judge the published backup in the directory `backup`.

    Files whose recorded totals and checksum equal the truth's for their key range are not decoded.
    """
    comparison, corrupt = Comparison(truth), []
    with open_storage(parse_storage(str(backup.parent))) as storage:
        directory = BackupDir(storage, backup.name)
        by_range = defaultdict(list)
        for file in directory.read_meta().files:
            by_range[file.keys.start_key, file.keys.end_key].append(file)
            if hashlib.sha256((backup / file.name).read_bytes()).digest() != file.sha256:
                corrupt.append(file.name)
        for keys, files in sorted(by_range.items()):
            totals = (
                sum(file.total_kvs for file in files),
                sum(file.total_bytes for file in files),
                reduce(xor, (file.crc64xor for file in files)),
            )
            if totals == truth.totals(span := truth.span(*keys)):
                comparison.add_equal(span)
            else:
                comparison.add_rows(BackupSnapshot(directory, files).pairs(b"", b""))
    verdict = comparison.verdict(json.loads((backup / "report.json").read_bytes()), exit_code)
    if corrupt:
        verdict.violations["corrupt-backup"] = f"wrong SHA-256: {', '.join(corrupt)}"
    return verdict


def _ranges(report: Mapping[str, Any], *lists: str) -> _Ranges:
    entries = (entry for name in lists for entry in report.get(name, ()))
    return [(bytes.fromhex(each["start_key"]), bytes.fromhex(each["end_key"])) for each in entries]


def _contains(ranges: _Ranges, key: bytes) -> bool:
    return any(start <= key and (not end or key < end) for start, end in ranges)
