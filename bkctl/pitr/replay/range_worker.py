"""Replay one key range of a spooled log in a worker, and count its commits in the same pass."""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing
from functools import cache
from itertools import groupby
from operator import attrgetter
from pathlib import Path
from typing import TYPE_CHECKING, Protocol

from msgspec import Struct
from msgspec.structs import replace

from bkctl.codec.proto.log_backup_pb2 import DataFileInfo
from bkctl.codec.strings import I64
from bkctl.errors import BkctlError, CorruptionError, DamagedBackupError, UsageError
from bkctl.keys import KeySet
from bkctl.mvcc.format.write import LOCK
from bkctl.pitr.log.backup import encoded_range
from bkctl.pitr.log.keys import LogKeys
from bkctl.pitr.log.metadata import LogPart
from bkctl.pitr.log.part_reader import PartDecoder
from bkctl.pitr.log.sorting import sort_batches
from bkctl.pitr.log.spool import Section
from bkctl.pitr.log.versions import LogVersion, join_values, sortable
from bkctl.pitr.replay.evidence.commit_counts import Counts, Tally
from bkctl.pitr.replay.sst_files import BackupFiles
from bkctl.process import bugs, heartbeat
from bkctl.repository.backupmeta.meta import BackupFile
from bkctl.repository.read.chain_excerpt import ChainExcerpt
from bkctl.repository.read.value_cursor import ExistingKeys
from bkctl.sst.format.file_reader import FileReader
from bkctl.storage.base import NotFoundError
from bkctl.storage.url import StorageSpec, open_storage

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher

Spooled = tuple[str, int, bytes, int]
"""A part's path, file size and serialized `DataFileInfo`, and its place in the spool."""


class WrongBoundsError(BkctlError):
    """A part has keys outside the bounds in its metadata, so another range may lack them."""


class PassSettings(Struct, frozen=True):
    """What all ranges of a pass over (`after_ts`, `through_ts`] share.

    Files are written into `folder`, if it is set, and encrypted with `cipher`. `edges` end the
    counts' slices of time.
    """

    spool: Path
    log_keys: LogKeys
    repository: StorageSpec
    after_ts: int
    through_ts: int
    edges: I64
    folder: Path | None
    cipher: Cipher | None


class RangeResult(Struct, frozen=True):
    """The files of a range's newest versions, and the counts of its commits."""

    files: list[BackupFile]
    counts: list[Counts]


class Job(Protocol):
    """Work on some `keys` that a worker can do."""

    @property
    def keys(self) -> KeySet: ...

    def run(self, check: Callable[[], None]) -> object:
        """Return the result. `check` is called regularly, and raises to stop the work."""


class RangeJob(Struct, frozen=True):
    """The `keys` to read from `parts`, the `counted` ones among them, and their `base` files."""

    settings: PassSettings
    number: int
    keys: KeySet
    counted: KeySet
    base: ChainExcerpt
    parts: Sequence[Spooled]
    size: int

    def run(self, check: Callable[[], None]) -> RangeResult | None:
        """Replay the range. Return None for damage, which a serial read then judges."""
        try:
            with ExitStack() as stack:
                return self._run(stack, check)
        except (CorruptionError, DamagedBackupError, NotFoundError, UsageError):
            return None

    def _run(self, stack: ExitStack, check: Callable[[], None]) -> RangeResult:
        settings, counts = self.settings, list[Counts]()

        @cache
        def base() -> ExistingKeys:
            storage = stack.enter_context(open_storage(settings.repository))
            return stack.enter_context(closing(ExistingKeys(storage, self.base)))

        tally = Tally(self.counted, settings.edges, lambda key: base().has(key), counts.append)
        files = settings.folder and BackupFiles(
            settings.folder, settings.through_ts, check, f"{self.number}_", cipher=settings.cipher
        )
        spool = stack.enter_context(FileReader(settings.spool))
        for versions in self._versions_by_range(spool, check):
            newest = tally.newest(versions)
            if files:
                files.write(newest)
            else:
                deque(newest, maxlen=0)
        return RangeResult(files.files if files else [], counts)

    def newest(self, spool: FileReader, check: Callable[[], None]) -> Iterator[LogVersion]:
        """Yield the newest version of each of `keys`, in key order."""
        for versions in self._versions_by_range(spool, check):
            for _, own in groupby(versions, attrgetter("key")):
                yield deque(own, maxlen=1)[0]

    def _versions_by_range(
        self, spool: FileReader, check: Callable[[], None]
    ) -> Iterator[Iterator[LogVersion]]:
        for parts in self._parts_by_range():
            entries = sort_batches(self._entries(spool, parts, check), self.settings.spool.parent)
            yield (each for each in join_values(entries) if each.kind != LOCK)

    def _parts_by_range(self) -> Iterator[list[tuple[LogPart, int]]]:
        """Yield the parts of each range of `keys`, limited to that range, with their places."""
        bounds = [encoded_range(each.start_key, each.end_key) for each in self.keys.ranges]
        ends, found = [end for _, end in bounds], defaultdict(list)
        for path, size, stored, place in self.parts:
            info = DataFileInfo.FromString(stored)
            for number in range(bisect_right(ends, info.start_key), len(bounds)):
                if info.end_key and info.end_key < bounds[number][0]:
                    break
                found[number].append((LogPart(path, size, info, bounds[number]), place))
        return (found[number] for number in sorted(found))

    def _entries(
        self, spool: FileReader, parts: Sequence[tuple[LogPart, int]], check: Callable[[], None]
    ) -> Iterator[list[bytes]]:
        settings = self.settings
        decoder = PartDecoder("", settings.log_keys)
        for part, place in parts:
            assert part.keys is not None
            # A long value is logged under its start timestamp, which can be before the time range.
            times = settings.after_ts + 1 if part.is_write else 0, settings.through_ts
            stored = Section(spool, place, part.stored_size)
            if part.is_sst and part.info.end_key:  # It yields only the keys that are asked for.
                for outside in (b"", part.info.start_key), (part.info.end_key + b"\0", b"\xff"):
                    if any(decoder.decode(replace(part, keys=outside), stored)):
                        raise WrongBoundsError(part.path)
            for records in decoder.decode(part, stored):
                check()
                entries = sortable(records, *times, *part.keys, is_write=part.is_write)
                if len(entries) < len(records) and not part.spans(records):
                    raise WrongBoundsError(part.path)
                yield entries


def run_job(job: Job, emit: Callable[[object], None], cancelled: Callable[[], bool]) -> None:
    """Run a job in a worker process, and emit its result or its error."""
    try:
        with bugs.in_range(job.keys.span.start_key, job.keys.span.end_key):
            emit(job.run(heartbeat.beat))
    except BkctlError as e:
        emit(e)
