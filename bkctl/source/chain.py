"""Read a backup chain as of its end timestamp, with the workers that otherwise read stores."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Sequence
from functools import cached_property
from itertools import groupby
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct
from msgspec.structs import replace

from bkctl.codec.memcomparable import encode
from bkctl.keys import ALL_KEYS, KeyRange, KeySet
from bkctl.mvcc.format.keys import DATA_PREFIX, TS_SIZE
from bkctl.regions.plan import BackupRange
from bkctl.regions.region import Region, RegionEpoch
from bkctl.regions.spans import Span, span_of, subtract_spans
from bkctl.repository.backupmeta.covered_keys import UncoveredKeys
from bkctl.repository.catalog.entries.file_stats import file_column_family
from bkctl.repository.read.chain_excerpt import Excerpts
from bkctl.repository.read.lost_keys import Loss
from bkctl.repository.read.repaired_chain import RepairedChain, Repairs
from bkctl.source.dispatch.coalesce_ranges import join
from bkctl.source.dispatch.dispatcher import BackupRun, RangeQueue
from bkctl.source.dispatch.split_ranges import MIN_PIECE_SIZE, Sizes, balance
from bkctl.source.model.scope import Scope
from bkctl.source.results import RunResult
from bkctl.source.worker.messages import ChainRef
from bkctl.store.format.manifest import LiveFile
from bkctl.tidb.tablecodec import META, table_of

if TYPE_CHECKING:
    from bkctl.repository.backupmeta.meta import BackupFile
    from bkctl.repository.catalog.loaded_chain import LoadedBackup
    from bkctl.repository.read.chain_reader import ChainReader
    from bkctl.repository.read.chain_salvage import ChainSalvage
    from bkctl.source.model.context import RunContext
    from bkctl.source.model.output import ScanOutput
    from bkctl.source.results import RangeFailure
    from bkctl.storage.url import StorageSpec

__all__ = ["ChainRef", "PlannedChain", "plan_chain"]

_WRITE, _DEFAULT = "write", "default"


class PlannedChain(Struct, frozen=True, dict=True):
    """A backup chain with the key ranges to read (`bkctl.source.interface.PlannedSource`).

    - `excerpts`: finds the files of each job.
    - `files`: the chain's files, from which sizes are estimated.
    - `jobs`, `piece_size`: large ranges are split for this many workers, into pieces of at least
      this many bytes. With one job, the ranges are read as they are.
    - `backups`: the chain's metadata, with which other hosts' access to it is checked.
    - `repairs`: what replaces its damaged files, if it was examined for them.
    - `joins`: small ranges share one scan and one checkpoint, whose bounds include the keys between
      them. A checkpoint is then valid only for the same `ranges`.
    """

    ref: ChainRef
    excerpts: Excerpts
    scope: Scope
    files: Sequence[BackupFile]
    ranges: Sequence[BackupRange]
    lost: Sequence[UncoveredKeys] = ()
    uncertain: Sequence[UncoveredKeys] = ()
    omitted: Sequence[UncoveredKeys] = ()
    refused: Sequence[RangeFailure] = ()
    jobs: int = 1
    piece_size: int = MIN_PIECE_SIZE
    work_dir: Path | None = None
    backups: Sequence[LoadedBackup] = ()
    repairs: Repairs | None = None
    joins: bool = False

    @property
    def has_local_copies(self) -> bool:
        """Whether some damaged backup files are replaced by repaired copies on this machine."""
        backups = () if self.repairs is None else self.repairs.replacements
        return any(copy is not None for each in backups for copy in each.values())

    def size_of(self, brange: BackupRange) -> int:
        return self._sizes.of(brange)

    def scan(self, output: ScanOutput, finished: Iterable[Span], context: RunContext) -> RunResult:
        done = sorted(finished)
        left = subtract_spans(self.ranges, done)
        ranges = pieces = balance(left, self._live_files, self.jobs, self.piece_size)
        if self.joins:
            # Checkpoints must not overlap, so ranges are not joined across a finished one.
            runs = (
                list(run) for _, run in groupby(pieces, lambda e: bisect_left(done, span_of(e)))
            )
            ranges = [e for run in runs for e in join(run, self._sizes, self.jobs, spans_gaps=True)]
        executor, listener = context.workers, context.listener
        with output.staging(self.work_dir) as staging:
            task = replace(
                output.task(self.scope, staging, staging),
                chain=self.ref,
                start_ts=0,
                staging_cipher=output.staging_cipher(self.ref.storage.has_key),
            )
            listener.started(len(pieces), None, executor.staff(len(ranges)))
            try:
                return BackupRun(
                    executor,
                    task,
                    RangeQueue(ranges, executor, self.size_of),
                    listener,
                    is_cancelled=context.is_cancelled,
                    numbers=context.numbers,
                    chain=self.excerpts,
                ).run()
            finally:
                listener.finished()

    @cached_property
    def _live_files(self) -> list[LiveFile]:
        return [_to_live_file(file, self.scope.has_plain_keys) for file in self.files]

    @cached_property
    def _sizes(self) -> Sizes:
        return Sizes(self._live_files, ())


def plan_chain(
    spec: StorageSpec,
    reader: ChainReader,
    keys: KeySet,
    salvage: ChainSalvage | None = None,
    known_losses: Iterable[Loss] = (),
) -> PlannedChain:
    """Plan how to read `keys` from the backup chain of `reader`, in the repository `spec`.

    Keys that the chain does not cover are left out. With `salvage`, damaged files are repaired
    first. The plan then lists the keys that could not be recovered as lost, in addition to the
    `known_losses`.
    """
    meta, files = reader.newest[1], list(reader.files)
    family = min(map(file_column_family, files), default=_DEFAULT) if meta.is_raw_kv else _DEFAULT
    scope = Scope(reader.end_ts, is_raw=meta.is_raw_kv, family=family, api_version=meta.api_version)
    omitted = reader.damaged(keys - reader.coverage.complete_keys)
    keys &= reader.coverage.complete_keys
    reader.require_in_place(keys)
    chain, repairs, lost = reader.chain, None, list(known_losses)
    if salvage is not None:
        lost += salvage.examine(keys - KeySet.of(each.keys for each in lost))
        lost.sort(key=lambda each: each.keys.start_key)
        repairs = salvage.repairs
        chain = RepairedChain(chain, repairs)
    # All damage that was skipped in a log is listed, also that of system tables.
    uncertain = reader.uncertain(keys if reader.is_partial else ALL_KEYS)
    return PlannedChain(
        ChainRef(spec, reader.backups),
        Excerpts(chain, reader.cipher),
        scope,
        files,
        [_to_backup_range(each, scope.has_plain_keys) for each in keys.ranges],
        [UncoveredKeys(each.keys, 0, each.reason) for each in lost],
        [UncoveredKeys(each.keys, 0, each.reason) for each in uncertain],
        [UncoveredKeys(each.keys, 0, each.reason) for each in omitted],
        backups=reader.chain.backups,
        repairs=repairs,
    )


def _to_backup_range(keys: KeyRange, has_plain_keys: bool) -> BackupRange:
    start, end = keys.start_key, keys.end_key
    if not has_plain_keys:
        start, end = encode(start) if start else b"", encode(end) if end else b""
    region = Region(table_of(keys.start_key) or 0, start, end, RegionEpoch(0, 0))
    return BackupRange(region, start, end, has_plain_keys)


def _to_live_file(file: BackupFile, has_plain_keys: bool) -> LiveFile:
    """Convert the metadata of a backup's SST file to the form that describes a store's SST file.

    The sizes of key ranges can then be estimated with the code that is used for stores.
    """
    first = DATA_PREFIX + file.start_key
    if not has_plain_keys:
        # A file that starts before TiDB's meta keys usually contains only meta keys.
        start = META if file.start_key < META < file.end_key else file.start_key
        first = DATA_PREFIX + encode(start) + bytes(TS_SIZE)
    return LiveFile(0, _WRITE, 1, file.size, first, first, 0)
