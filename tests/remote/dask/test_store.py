"""Test how a remote agent adapts jobs to its machine."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from bkctl.export.model.settings import RowFormat
from bkctl.export.sources.task import RowExporter
from bkctl.regions.plan import BackupRange
from bkctl.regions.region import Region, RegionEpoch
from bkctl.remote.dask.store import WorkerStore
from bkctl.source.model.output import ScanOutput
from bkctl.source.model.scope import Scope
from bkctl.source.worker.messages import RangeJob
from bkctl.storage.url import open_storage, parse_storage
from bkctl.verify.rows.task import RowCheckPass

TABLES = Path("/only/on/the/coordinator/tables.json")
WHOLE = BackupRange(Region(1, b"", b"", RegionEpoch(1, 1)), b"", b"", False)


@pytest.mark.parametrize(
    "consumer", [RowExporter(TABLES, RowFormat(), 0, False), RowCheckPass(TABLES)]
)
def test_a_consumer_reads_the_agents_copy_of_a_shared_file(
    consumer: RowExporter | RowCheckPass, tmp_path: Path
) -> None:
    spec = parse_storage(str(tmp_path))
    with open_storage(spec) as storage, closing(WorkerStore(lambda: False)) as store:
        output = ScanOutput(storage, spec, "rows", consumer=consumer)
        job = RangeJob(output.task(Scope(1), tmp_path, tmp_path), ((0, WHOLE),))
        store.open_none(tmp_path, False)
        store.receive_file(TABLES, b"the tables")
        assert store.localise(job).task.consumer.tables.read_bytes() == b"the tables"
