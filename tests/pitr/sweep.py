"""Delete each flush of a recorded log in turn, and compare exports with those of the whole log.

    python -m tests.pitr.sweep LOG BACKUP...

A flush is read at the time of its last record, and at the time of the next backup or else at the
log's checkpoint. The base is always the backup before it. Each read gets a new repository: one as
it was written, and one that `verify` has checked while the log was whole.
"""

from __future__ import annotations

import argparse
import json
import shutil
import tempfile
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path

from bkctl.codec.proto.backup_pb2 import BackupMeta
from bkctl.codec.proto.log_backup_pb2 import Metadata
from tests.support.console import Outcome, bkctl
from tests.support.inline_execution import inline


class When(StrEnum):
    AT_BACKUP = "at a later backup"
    BETWEEN = "between backups"
    AFTER = "after the newest backup"


class Result(StrEnum):
    RIGHT = "right"
    REFUSED = "refused"
    WRONG = "wrong"
    NO_ANSWER = "whole log refused"


@dataclass(frozen=True)
class Read:
    """One export without a flush. `is_seen` says that `verify` has seen the flush before."""

    flush: str
    base: str
    ts: int
    when: When
    is_seen: bool
    result: Result

    @property
    def is_fault(self) -> bool:
        """Whether the rows are wrong although bkctl could know of the loss."""
        return self.result is Result.WRONG and (self.is_seen or self.when is When.AT_BACKUP)


class Sweep:
    """Copies of a log and of its backups in `work`, from which `tables` are exported."""

    def __init__(self, work: Path, log: Path, backups: Sequence[Path], tables: Sequence[str] = ()):
        self._work, self._log = work, work / "log"
        self._source = "--storage", work / "repository", "--log", self._log, "--jobs", 1
        self._filters = [word for each in tables for word in ("--filter", each)]
        self._answers: dict[tuple[str, int], dict[str, bytes] | None] = {}
        _copy(log, self._log)
        for each in backups:
            _copy(each, work / "unseen" / each.name)
        checkpoints = self._log.glob("v1/global_checkpoint/*.ts")
        self._checkpoint = max(int.from_bytes(each.read_bytes(), "little") for each in checkpoints)
        self._backups = sorted((_end_of(each), each.name) for each in backups)
        self.flushes = sorted(self._log.glob("v1/backupmeta/*.meta"))
        _copy(work / "unseen", work / "repository")
        self.verified = bkctl("verify", *self._source)
        (work / "repository").rename(work / "seen")

    def reads_without(self, flush: Path) -> Iterator[Read]:
        """Yield the reads that the loss of a flush can change, with their results."""
        metadata = Metadata.FromString(flush.read_bytes())
        files = [flush, *(self._log / each.path for each in metadata.file_groups)]
        for base, ts, when in self._times(metadata.min_ts, metadata.max_ts):
            if (base, ts) not in self._answers:
                self._answers[base, ts] = self._export(base, ts, is_seen=False)[1]
            for is_seen in (False, True):
                result = self._judge(files, base, ts, is_seen=is_seen)
                yield Read(flush.name, base, ts, when, is_seen, result)

    def _times(self, first: int, last: int) -> Iterator[tuple[str, int, When]]:
        ends = [*(ts for ts, _ in self._backups[1:]), self._checkpoint]
        for (start, base), end in zip(self._backups, ends, strict=True):
            if start < last and first <= end:
                is_newest = base == self._backups[-1][1]
                if last < end:
                    yield base, last, When.AFTER if is_newest else When.BETWEEN
                yield base, end, When.AFTER if is_newest else When.AT_BACKUP

    def _judge(self, lost: list[Path], base: str, ts: int, *, is_seen: bool) -> Result:
        if (true := self._answers[base, ts]) is None:
            return Result.NO_ANSWER
        contents = {path: path.read_bytes() for path in lost}
        for path in lost:
            path.unlink()
        done, files = self._export(base, ts, is_seen=is_seen)
        for path, content in contents.items():
            path.write_bytes(content)
        assert "Traceback" not in done.stderr, done.stderr
        return Result.REFUSED if files is None else Result.RIGHT if files == true else Result.WRONG

    def _export(
        self, base: str, ts: int, *, is_seen: bool
    ) -> tuple[Outcome, dict[str, bytes] | None]:
        """Return the outcome, and the files of rows and definitions if the export succeeded."""
        _copy(self._work / ("seen" if is_seen else "unseen"), self._work / "repository")
        with tempfile.TemporaryDirectory(dir=self._work) as out:
            done = bkctl("export", base, *self._source, *self._filters, "--at", ts, "--to", out)
            paths = (each for each in Path(out).glob("*") if each.suffix in (".csv", ".sql"))
            files = {each.name: each.read_bytes() for each in paths}
        return done, None if done.code else files


def _copy(source: Path, to: Path) -> None:
    """Replace `to` with a writable copy of a directory."""
    if to.exists():
        shutil.rmtree(to)
    shutil.copytree(source, to, copy_function=shutil.copyfile)
    for folder in (to, *to.rglob("*/")):
        folder.chmod(0o755)


def _end_of(backup: Path) -> int:
    return BackupMeta.FromString((backup / "backupmeta").read_bytes()).end_version


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("log", type=Path)
    parser.add_argument("backups", type=Path, nargs="+")
    parser.add_argument("--filter", action="append", default=[], help="as for export")
    given = parser.parse_args()
    reads = []
    with tempfile.TemporaryDirectory() as work, inline():
        sweep = Sweep(Path(work), given.log, given.backups, given.filter)
        print(f"{len(sweep.flushes)} flushes; verify exits with {sweep.verified.code}", flush=True)
        for flush in sweep.flushes:
            for read in sweep.reads_without(flush):
                reads.append(read)
                if read.result in (Result.WRONG, Result.NO_ANSWER):
                    print("FAULT" if read.is_fault else "note", json.dumps(vars(read)), flush=True)
    for is_seen in (False, True):
        for when in When:
            counts = Counter(e.result for e in reads if (e.is_seen, e.when) == (is_seen, when))
            figures = ", ".join(f"{counts[each]} {each.value}" for each in Result)
            print("after verify," if is_seen else "not verified,", f"{when.value}: {figures}")
    return any(read.is_fault for read in reads)


if __name__ == "__main__":
    raise SystemExit(main())
