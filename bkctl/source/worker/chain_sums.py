"""Compute the confirmation's sums of the keys that a worker has just compared with the chain.

TiKV's totals cannot confirm such keys, and the worker still has the chain's downloaded bytes. The
sums come from the saved files, and name them, so the confirmation uses them only if a restore would
read the same ones. They are only a cache, so no error matters here.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from itertools import pairwise

from bkctl.confirm.reads import KnownSums, Summing
from bkctl.errors import BkctlError
from bkctl.keys import KeyRange, KeySet
from bkctl.process import heartbeat
from bkctl.repository.backupmeta.meta import BackupFile
from bkctl.repository.read.backup_reader import Encoding
from bkctl.repository.read.chain_excerpt import ExcerptLayer
from bkctl.repository.read.file_index import ChainFiles
from bkctl.source.worker.messages import ScanTask
from bkctl.storage.base import Storage
from bkctl.storage.metrics import Metrics


def sum_chain(
    task: ScanTask,
    storage: Storage,
    earlier: ChainFiles,
    keys: KeySet,
    new_files: Sequence[BackupFile],
    advance: Callable[[int], None],
    metrics: Metrics,
) -> tuple[KnownSums, ...]:
    """Return the sums of `keys` in the `earlier` backups and the `new_files` of the scan.

    `metrics` counts the downloads of `storage`.
    """

    def downloaded() -> int:
        return sum(each.bytes_received for each in metrics.snapshot())

    def layers(own: KeySet) -> tuple[ExcerptLayer, ...]:
        old = list(earlier.newest_first(own))
        files = tuple(each for each in new_files if own.meets(each.keys))
        encoding = Encoding(False, 0, task.end_ts)
        return *reversed(old), ExcerptLayer(len(old), task.name, False, encoding, files, own, {})

    found = []
    with suppress(BkctlError, OSError, MemoryError), heartbeat.waiting():
        for span in keys.ranges:
            for own in _cut_at_files(span, layers(KeySet((span,)))):
                read = Summing(own, layers(own), task.cipher)
                if any(each.files for each in read.layers):
                    before, totals = downloaded(), read.run(storage, advance)
                    found.append(KnownSums(own, read.fingerprint(), totals, downloaded() - before))
    return tuple(found)


def _cut_at_files(keys: KeyRange, layers: Sequence[ExcerptLayer]) -> Iterator[KeySet]:
    """Cut `keys` wherever a file starts or ends, as the confirmation's pieces can."""
    whole, files = KeySet((keys,)), (file.keys for each in layers for file in each.files)
    cuts = {key for each in files for key in (each.start_key, each.end_key) if key in whole}
    bounds = keys.start_key, *sorted(cuts - {keys.start_key}), keys.end_key
    return (KeySet((KeyRange(*ends),)) for ends in pairwise(bounds))
