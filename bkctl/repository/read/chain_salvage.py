"""Save the readable records of a damaged backup chain, and determine the lost keys.

This is `--skip-damaged` for `export`, `restore` and `scan`. The files that have the wanted
keys are checked, and damaged ones are replaced by local copies of their surviving records.

    full   |----xxxx------------xxxx----|    x: cannot be read
    incr   |---------xxxx------[ all ]--|    [ all ]: a range that was backed up in full
    lost   |----xxxx-xxxx---------------|

Keys in a lost range of a newer backup are not taken from an older one, which may be outdated. Keys
in a lost range of an older backup are lost only if no newer backup has a version of them.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from itertools import islice, pairwise
from pathlib import Path

from bkctl.errors import CancelledError
from bkctl.keys import NO_KEYS, KeyRange, KeySet
from bkctl.process.folders import PrivateFolder
from bkctl.repository.catalog.entries.file_stats import file_column_family
from bkctl.repository.catalog.loaded_chain import LoadedBackup
from bkctl.repository.read.chain_damage import keys_to_take
from bkctl.repository.read.chain_reader import ChainReader
from bkctl.repository.read.file_repair import FileRepair
from bkctl.repository.read.lost_keys import Loss
from bkctl.repository.read.pair_batches import PairBatch
from bkctl.repository.read.repaired_chain import RepairedChain, Repairs
from bkctl.storage.base import map_concurrently
from bkctl.tidb.tablecodec import SCHEMA_KEYS

# A lost range is listed in pieces around at most this many keys that newer backups have.
_MAX_CUTS = 1000


class ChainSalvage:
    """Checks and repairs the files of a backup chain as their keys are needed."""

    def __init__(
        self, reader: ChainReader, folder: Path, is_cancelled: Callable[[], bool] = lambda: False
    ) -> None:
        """Prepare to salvage the chain of `reader`, with the repaired files in `folder`.

        Raise UsageError if the encryption key is missing or wrong.
        """
        self._reader, self._chain, self._is_cancelled = reader, reader.chain, is_cancelled
        backups = self._chain.backups
        self._chain.check_key(reader.cipher)
        self._usable = keys_to_take(self._chain)
        self._unchecked = [list(self._file_groups(each, folder)) for each in backups]
        self._repaired: list[list[FileRepair]] = [[] for _ in backups]
        self._schema_notes: list[str] = []

    def _file_groups(self, backup: LoadedBackup, folder: Path) -> Iterator[FileRepair]:
        files, is_raw = backup.meta.files, backup.meta.is_raw_kv
        defaults = {
            file.start_key: file
            for file in files
            if not is_raw and file_column_family(file) == "default"
        }
        for file in sorted(files, key=lambda file: file.start_key):
            if is_raw or file_column_family(file) == "write":
                default = defaults.get(file.start_key)
                yield FileRepair(backup, file, default, self._reader.cipher, folder)

    def examine(self, wanted: KeySet) -> list[Loss]:
        """Check and repair the files with `wanted` keys; return the lost key ranges in order.

        Raise StorageError if the storage fails, and CancelledError if the run is interrupted.
        """
        in_older = NO_KEYS
        for number, usable in enumerate(self._usable):
            keys, unchecked = usable & wanted, self._unchecked[number]
            needed = [each for each in unchecked if keys.meets(each.main.keys)]
            self._unchecked[number] = [each for each in unchecked if not keys.meets(each.main.keys)]
            map_concurrently(self._check, needed)
            for each in needed:
                self._stop_if_cancelled()
                each.repair(in_older)
            self._repaired[number] += (each for each in needed if each.replacements)
            in_older |= usable
        if not any(self._repaired):
            return []
        return sorted(self._losses(wanted), key=lambda loss: loss.keys.start_key)

    def _check(self, files: FileRepair) -> None:
        self._stop_if_cancelled()
        files.check()

    def _stop_if_cancelled(self) -> None:
        if self._is_cancelled():
            raise CancelledError(0)

    def batches(self, start: bytes, end: bytes, lost: list[Loss]) -> Iterator[PairBatch]:
        """Yield the readable key-value pairs of `[start, end)`; append lost key ranges to `lost`.

        The pairs come in key order. Files are examined in steps that double in size, so a short
        scan reads only a few files.
        """
        starts = {file.start_key for file in self._reader.files}
        inner = sorted(key for key in starts if start < key and (not end or key < end))
        cuts = [inner[(1 << power) - 1] for power in range(len(inner).bit_length())]
        for first, last in pairwise([start, *cuts, end]):
            lost += self.examine(KeySet.of([KeyRange(first, last)]))
            yield from self.reader().batches(first, last)

    @property
    def repairs(self) -> Repairs:
        """The replacements for the damaged files that have been examined."""
        hidden = [NO_KEYS]
        for repaired in reversed(self._repaired[1:]):
            lost = KeySet.of(loss.keys for each in repaired for loss in each.lost)
            hidden.append(hidden[-1] | lost)
        replacements = tuple(
            {name: copy for each in repaired for name, copy in each.replacements.items()}
            for repaired in self._repaired
        )
        return Repairs(replacements, tuple(reversed(hidden)))

    def reader(self) -> ChainReader:
        """Return a reader of the surviving data, for the keys that have been examined."""
        return self._reader.with_chain(RepairedChain(self._chain, self.repairs))

    def schema_reader(self) -> tuple[ChainReader, list[Loss]]:
        """Return a reader for TiDB's schemas, and the lost key ranges that may have held schemas.

        If TiDB's meta keys are damaged, the reader uses the schemas in backupmeta, if it has any.
        """
        meta = self._reader.newest[1]
        lost = [] if meta.is_raw_kv else self.examine(SCHEMA_KEYS)
        if not lost or meta.tables is None:
            return self.reader(), lost
        if not (meta.tables.schemas or meta.tables.schema_objects):
            return self.reader(), lost
        self._schema_notes = [
            "TiDB's meta keys are damaged, so the table schemas in backupmeta are used instead"
        ]
        repairs = self.repairs
        hidden = tuple(each | SCHEMA_KEYS for each in repairs.hidden)
        chain = RepairedChain(self._chain, Repairs(repairs.replacements, hidden))
        return self._reader.with_chain(chain), []

    @property
    def warnings(self) -> list[str]:
        """Messages about the damaged files that have been examined, even if no key is lost."""
        return [
            f"{backup.name}/{name} is damaged: {what}"
            for backup, repaired in zip(self._chain.backups, self._repaired, strict=True)
            for each in repaired
            for name, what in each.damage.items()
        ] + self._schema_notes

    def _losses(self, wanted: KeySet) -> Iterator[Loss]:
        reader, in_older = self.reader(), NO_KEYS
        for number, hidden in enumerate(self.repairs.hidden):
            keys = (self._usable[number] & wanted) - hidden
            for each in self._repaired[number]:
                for loss in each.lost:
                    for part in keys.within(loss.keys).ranges:
                        yield from _not_replaced(reader, number, Loss(part, loss.reason))
                if own := keys.within(each.main.keys):
                    for part in _lost_values(reader, number, each, own, in_older):
                        yield Loss(part, each.lost_values_reason)
            in_older |= self._usable[number]


@contextlib.contextmanager
def salvaging(
    reader: ChainReader,
    work_dir: Path | None = None,
    is_cancelled: Callable[[], bool] = lambda: False,
) -> Iterator[ChainSalvage]:
    """Yield a `ChainSalvage` that keeps its repaired files in `work_dir` until the block ends."""
    with PrivateFolder("bkctl-salvage-", work_dir) as folder:
        yield ChainSalvage(reader, folder, is_cancelled)


def _not_replaced(reader: ChainReader, number: int, loss: Loss) -> Iterator[Loss]:
    """Yield the parts of a lost key range without the keys that newer backups put or delete.

    `number` is the chain position of the backup with the loss. If newer backups have more than
    `_MAX_CUTS` such keys, the entire range is yielded, with a remark in its reason.
    """
    newer = list(islice(reader.keys_after(number, loss.keys), _MAX_CUTS + 1))
    if len(newer) > _MAX_CUTS:
        yield Loss(loss.keys, f"{loss.reason} (keys that newer backups have are not lost)")
        return
    left = KeySet.of([loss.keys]) - KeySet.of(KeyRange(key, key + b"\0") for key in newer)
    yield from (Loss(keys, loss.reason) for keys in left.ranges)


def _lost_values(
    reader: ChainReader, number: int, repair: FileRepair, wanted: KeySet, in_older: KeySet
) -> Iterator[KeyRange]:
    """Yield the ranges of `wanted` keys whose default CF values `repair` found to be lost.

    `number` is the damaged backup's position in the chain. Keys that a newer backup replaces are
    omitted. Consecutive keys form one range, unless another backup may have a key between them;
    `in_older` has the keys that older backups may have.
    """
    newer = (key for keys in wanted.ranges for key in reader.keys_after(number, keys))
    newer_key: bytes | None = b""
    run: KeyRange | None = None
    for key, follows in repair.keys_of_lost_values():
        is_next = follows
        while newer_key is not None and newer_key < key:
            newer_key, is_next = next(newer, None), False
        own = KeyRange(key, key + b"\0")
        is_lost = newer_key != key and wanted.has(own)
        if run is not None:
            longer = KeyRange(run.start_key, own.end_key)
            if is_lost and is_next and wanted.has(longer) and not in_older.meets(longer):
                run = longer
                continue
            yield run
        run = own if is_lost else None
    if run is not None:
        yield run
