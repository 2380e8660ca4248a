"""Delete each flush of a recorded log in turn, and compare exports with those of the whole log.

    python -m tests.pitr.sweep LOG BACKUP...

A flush is read at the time of its last record, and at the time of the next backup or else at the
log's checkpoint. The base is always the backup before it. Each read gets a new repository: one as
it was written, and one that `verify` has checked while the log was whole.

Each table is also read just before each of its accidents, in a repository that `verify` has not
seen. With --accidents, only these reads are made.
"""

from __future__ import annotations

import argparse
import json
import shutil
import tempfile
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from enum import StrEnum
from functools import cached_property, partial
from itertools import chain
from pathlib import Path

from bkctl.codec.proto.backup_pb2 import BackupMeta
from bkctl.codec.proto.log_backup_pb2 import Metadata
from tests.pitr.accidents import Accident, accidents
from tests.support.console import Outcome, bkctl
from tests.support.inline_execution import inline


class When(StrEnum):
    AT_BACKUP = "at a later backup"
    BETWEEN = "between backups"
    AFTER = "after the newest backup"
    ACCIDENT = "just before an accident"


class Result(StrEnum):
    RIGHT = "right"
    REFUSED = "refused or marked"
    WRONG = "wrong with exit code 0"
    NO_ANSWER = "whole log refused"


@dataclass(frozen=True)
class Read:
    """One export without a flush. `is_seen` says that `verify` has seen the flush before.

    For a wrong read, `is_shown` says that some table of the next backup differs from the log, and
    `claims_check` that the read has named a backup that checked it.
    """

    flush: str
    base: str
    ts: int
    when: When
    is_seen: bool
    result: Result
    table: str = ""
    is_shown: bool = False
    claims_check: bool = False

    @property
    def is_fault(self) -> bool:
        """Whether the rows are wrong although bkctl could know of the loss, or denies it."""
        could_know = self.is_seen or self.is_shown or self.when is When.AT_BACKUP
        return self.result is Result.WRONG and (could_know or self.claims_check)


class Sweep:
    """Copies of a log and of its backups in `work`, from which `tables` are exported."""

    def __init__(self, work: Path, log: Path, backups: Sequence[Path], tables: Sequence[str] = ()):
        self._work, self._log = work, work / "log"
        self._source = "--storage", work / "repository", "--log", self._log, "--jobs", 1
        self._tables = tuple(tables)
        self._answers: dict[tuple[str, int, str], dict[str, bytes] | None] = {}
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
        for base, ts, when in self._times(metadata.min_ts, metadata.max_ts):
            for is_seen in (False, True):
                yield self._judge(flush, base, ts, when, is_seen=is_seen)

    @cached_property
    def accidents(self) -> list[Accident]:
        """The statements that empty or rewrite a table after the first backup."""
        ends = [*(ts for ts, _ in self._backups[1:]), self._checkpoint]
        _copy(self._work / "unseen", repository := self._work / "repository")
        spans = zip(self._backups, ends, strict=True)
        return [e for (_, base), end in spans for e in accidents(repository, base, self._log, end)]

    def accidents_after(self, flush: Path) -> list[Accident]:
        """Return the accidents before which a flush may have commits that the base lacks."""
        metadata = Metadata.FromString(flush.read_bytes())
        ends = {name: ts for ts, name in self._backups}
        return [
            each
            for each in self.accidents
            if ends[each.base] < metadata.max_ts and metadata.min_ts <= each.before_ts
        ]

    def read_before(self, accident: Accident, flush: Path) -> Read:
        """Read a table just before its accident, without a flush."""
        base, ts, table = accident.base, accident.before_ts, accident.table
        return self._judge(flush, base, ts, When.ACCIDENT, table, is_seen=False)

    def _times(self, first: int, last: int) -> Iterator[tuple[str, int, When]]:
        ends = [*(ts for ts, _ in self._backups[1:]), self._checkpoint]
        for (start, base), end in zip(self._backups, ends, strict=True):
            if start < last and first <= end:
                is_newest = base == self._backups[-1][1]
                if last < end:
                    yield base, last, When.AFTER if is_newest else When.BETWEEN
                yield base, end, When.AFTER if is_newest else When.AT_BACKUP

    def _judge(
        self, flush: Path, base: str, ts: int, when: When, table: str = "", *, is_seen: bool
    ) -> Read:
        read = partial(Read, flush.name, base, ts, when, is_seen, table=table)
        if (base, ts, table) not in self._answers:
            self._answers[base, ts, table] = self._export(base, ts, table, is_seen=False)[1]
        if (true := self._answers[base, ts, table]) is None:
            return read(Result.NO_ANSWER)
        with self._without(flush):
            done, files = self._export(base, ts, table, is_seen=is_seen)
            assert "Traceback" not in done.stderr, done.stderr
            if files is None or files == true:
                return read(Result.REFUSED if files is None else Result.RIGHT)
            claims_check = done.document["log_check"]["backup"] is not None
            return read(Result.WRONG, is_shown=self._is_shown(ts), claims_check=claims_check)

    @contextmanager
    def _without(self, flush: Path) -> Iterator[None]:
        groups = Metadata.FromString(flush.read_bytes()).file_groups
        lost = flush, *(self._log / each.path for each in groups)
        contents = {path: path.read_bytes() for path in lost}
        for path in lost:
            path.unlink()
        try:
            yield
        finally:
            for path, content in contents.items():
                path.write_bytes(content)

    def _is_shown(self, ts: int) -> bool:
        """Return whether `verify` finds that the log differs from the next backup after `ts`."""
        if not (later := [name for end, name in self._backups[1:] if end >= ts]):
            return False
        _copy(self._work / "unseen", self._work / "repository")
        checked = bkctl("verify", later[0], *self._source, "--json").document
        return any(e["findings"] for each in checked for e in each.get("log_comparisons", ()))

    def _export(
        self, base: str, ts: int, table: str, *, is_seen: bool
    ) -> tuple[Outcome, dict[str, bytes] | None]:
        """Return the outcome, and the files of rows and definitions if the export succeeded."""
        _copy(self._work / ("seen" if is_seen else "unseen"), self._work / "repository")
        filters = (word for e in ([table] if table else self._tables) for word in ("--filter", e))
        with tempfile.TemporaryDirectory(dir=self._work) as out:
            done = bkctl("export", base, *self._source, *filters, "--at", ts, "--to", out, "--json")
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
    parser.add_argument("--accidents", action="store_true", help="make no other reads")
    given = parser.parse_args()
    reads = []
    with tempfile.TemporaryDirectory() as work, inline():
        sweep = Sweep(Path(work), given.log, given.backups, given.filter)
        print(f"{len(sweep.flushes)} flushes; verify exits with {sweep.verified.code}", flush=True)
        print(f"{len(sweep.accidents)} accidents", flush=True)
        for flush in sweep.flushes:
            before = (sweep.read_before(each, flush) for each in sweep.accidents_after(flush))
            for read in chain(before, () if given.accidents else sweep.reads_without(flush)):
                reads.append(read)
                if read.result in (Result.WRONG, Result.NO_ANSWER):
                    print("FAULT" if read.is_fault else "note", json.dumps(vars(read)), flush=True)
    for is_seen in (False, True):
        for when in When:
            counts = Counter(e.result for e in reads if (e.is_seen, e.when) == (is_seen, when))
            figures = ", ".join(f"{counts[each]} {each.value}" for each in Result)
            if counts:
                print("after verify," if is_seen else "not verified,", f"{when.value}: {figures}")
    return any(read.is_fault for read in reads)


if __name__ == "__main__":
    raise SystemExit(main())
