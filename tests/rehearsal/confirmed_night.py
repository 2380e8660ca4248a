"""Confirm one night of a cluster with many Regions, and print what that costs.

Usage: python -m tests.rehearsal.confirmed_night NEW_DIRECTORY REGIONS

No store is scanned. The two backups are generated metadata, with a file for each Region and for
each changed one. The confirmation takes them for an archive, and so compares no sample.
"""

import json
import math
import multiprocessing
import resource
import sys
import time
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

from bkctl.clients import changed_ranges
from bkctl.clients.pd import PdClient
from bkctl.confirm import cluster as confirmed_cluster
from bkctl.confirm import run
from bkctl.confirm.chain import Draft
from bkctl.confirm.run import ConfirmRequest, confirm
from bkctl.keys import ALL_KEYS
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backupmeta.covered_keys import CoveredKeys
from bkctl.repository.backupmeta.meta import BackupFile, BackupMeta, encode_meta
from bkctl.repository.catalog.entries.summarize import summarize
from bkctl.repository.read.base_chain import load_base_chain
from bkctl.storage.url import open_storage, parse_storage
from tests.rehearsal.data import Tables, region_bounds
from tests.support.fake_cluster.backing_up import BackupService
from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.reading import checksum
from tests.tidb.made import number

_CHANGED_EVERY = 23


def confirm_night(folder, regions):
    """Return the figures of a night that has changed a row in some of the Regions."""
    requests, usual, bounds = [], BackupService.backup, region_bounds(regions)
    with (
        mock.patch.object(BackupService, "backup", lambda *e: requests.append(1) or usual(*e)),
        Cluster(folder, stores=3, replicas=1, bounds=bounds, version="8.5.8") as cluster,
        ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as control_machine,
    ):
        tables = Tables(cluster, regions)
        others = {e: value for e, value in cluster.contents().items() if e < bounds[0]}
        old = [_file(b"", bounds[0], others.items(), 0)]
        old += _write_rows(tables, bounds, 0, every=1)
        start_ts = cluster.now()
        new = _write_rows(tables, bounds, start_ts, every=_CHANGED_EVERY)
        end_ts = cluster.now()
        (folder / "repo/full").mkdir(parents=True)
        meta = encode_meta(BackupMeta(1, "", tuple(old), 0, start_ts))
        (folder / "repo/full/backupmeta").write_bytes(meta)
        for each in old:
            (folder / "repo/full" / each.name).touch()
        arguments = cluster.pd_address, folder / "repo", new, start_ts, end_ts
        figures = control_machine.submit(_confirm, *arguments).result()
        checksums = len(cluster.state.checksum_requests)
    return figures | {"requests for totals": len(requests), "requests for checksums": checksums}


def _write_rows(tables, bounds, start_ts, every):
    """Write the first row of some Regions, and return a backup's files for those."""
    files = []
    for start, end in [*zip(bounds, [*bounds[1:], b"u"], strict=True)][::every]:
        tables.put(start, value := number(start_ts))
        files.append(_file(start, end, [(start, value)], start_ts))
    return files


def _file(start, end, pairs, start_ts):
    name = f"{start.hex()}_write.sst"
    return BackupFile(name, bytes(32), start, end, start_ts, 0, *checksum(pairs), "write", 1000)


def _confirm(address, repository, files, start_ts, end_ts):
    # The fake stores' speed says nothing about TiKV's, so it sets neither rests nor request sizes.
    confirmed_cluster._CORE_SHARE, changed_ranges._REQUEST_SECONDS = 0, math.inf
    run._LEAST_BYTES = 0  # The rows are tiny, and a sixth of them is due all the same.
    connect, said = partial(PdClient, address, None), []
    with connect() as pd, open_storage(parse_storage(str(repository))) as storage:
        access = confirmed_cluster.ClusterAccess(
            cluster_id=pd.cluster_id,
            end_ts=end_ts,
            api_version=0,
            keyspaces=(),
            window=ALL_KEYS.span,
            tables=None,
            read_limit=None,
            resolves_locks=True,
            connect=connect,
            check_gc=lambda: None,
            is_cancelled=lambda: False,
        )
        request = ConfirmRequest(
            cluster=access,
            storage=storage,
            base=load_base_chain(storage, [summarize(storage, BackupDir(storage, "full"))]),
            cipher=None,
            share=None,
            scan_seconds=3600,
            early={},
            is_archive=True,
            was_importing=False,
            scan_again=lambda keys: None,
            note_corruption=said.append,
            notify=said.append,
        )
        covered = (CoveredKeys(ALL_KEYS.span, start_ts, end_ts, True),)
        report = SimpleNamespace(
            name="night", start_ts=start_ts, end_ts=end_ts, covered=covered, uncovered=()
        )
        before = time.process_time()
        found = confirm(Draft(report, files), request)
    return {
        "confirmed share of the changes": found.changes_share,
        "problems": [*said, *filter(None, (found.reason, found.difference))],
        "CPU seconds": round(time.process_time() - before, 1),
        "wall seconds": found.seconds,
        "MiB": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss >> 10,
    }


if __name__ == "__main__":
    Path(sys.argv[1]).mkdir(parents=True)
    print(json.dumps(confirm_night(Path(sys.argv[1]).resolve(), int(sys.argv[2])), indent=1))
