"""Restore a log with a busy cluster's small, interleaved parts from the GCS emulator."""

import os
import random
import re
import threading
import time
import uuid
from collections import Counter
from unittest import mock

from rocksdict import AccessType, Options, Rdict

from bkctl.codec.proto.log_backup_pb2 import Metadata
from bkctl.codec.tso import compose, to_datetime
from bkctl.storage.base import map_concurrently
from bkctl.storage.url import open_storage, parse_storage
from examples.tikv_store import TikvStore
from tests.storage.servers import FaultProxy, gcs_server
from tests.support.br.log_writer import LogWriter
from tests.support.take_backup import backup
from tests.tidb.made import MadeTidb, index, index_key, number, row_key, row_v2

FLUSH = compose(180_000)


class _NamedLog(LogWriter):
    """Shuffles the parts of a flush, and names its files as TiKV 8.5 does."""

    def flush(self):
        self._parts = type(self._parts)(
            list, random.Random(1).sample([*self._parts.items()], len(self._parts))
        )
        super().flush()

    def _write(self, name, data):
        if name.endswith(".meta"):
            meta = Metadata.FromString(data)
            (group,) = meta.file_groups
            low, high = min(e.min_ts for e in group.parts), max(e.max_ts for e in group.parts)
            path = f"v1/{to_datetime(high):%Y%m%d/%H}/1/{low}-{uuid.uuid4()}.log"
            os.renames(self.folder / group.path, self.folder / path)
            group.path = path
            name = f"v1/backupmeta/{high:016X}-{low - 1:016X}-{low:016X}-{high:016X}.meta"
            data = meta.SerializeToString()
        super()._write(name, data)


def write_log(folder, flushes, stores, regions):
    """Write `repo` and `log`, in which each Region inserts a row in each flush; return its end."""
    with TikvStore(folder / "store") as store:
        store.set_regions([(2, b"", b"", 5)])
        store.write_region_map(folder / "store.regions.json")
        tidb = MadeTidb(store, compose(int(time.time()) * 1000) - (flushes + 1) * FLUSH)
        ids = [
            tidb.create_table("test", f"t{n}", index_info=[index(1, "i")])["id"] for n in range(10)
        ]
        for each in ids:
            tidb.insert(each, 0, b"old", (1,))
        base = tidb.mark()
    backup(folder / "store", folder / "repo", end_ts=base, name="base")
    log, rng = _NamedLog(folder / "log", base - FLUSH), random.Random(1)
    log.region_of = lambda key: key[:-4]
    for flush in range(flushes):
        for region in range(1, stores * regions + 1):
            id, handle, ts = (
                ids[region % 10],
                number(region << 32 | flush),
                base + flush * FLUSH + 2 * region,
            )
            log.put(
                row_key(id, handle), row_v2({2: rng.randbytes(40).hex().encode() * 4}), ts, ts + 1
            )
            log.put(index_key(id, 1, b"\3" + handle), b"0", ts, ts + 1)
            if region % regions == 0:
                log.flush()
    log.finish(base + flushes * FLUSH)
    return base + flushes * FLUSH


def rehearse_log(rehearsal, folder, flushes, stores, regions, latency=0.0):
    """Run a restore and `changes`; return the requests of each, and its share of the bytes."""
    (folder / "bucket").mkdir(parents=True)
    end, counts = write_log(folder, flushes, stores, regions), Counter()
    files = {str(e.relative_to(folder)): e for e in (folder / "log").rglob("*") if e.is_file()}
    sizes = {e.name: e.stat().st_size for e in files.values() if e.suffix == ".log"}

    def delayed(request):
        for size in (
            sizes[e] for e in re.findall(r"(?<=F)[0-9a-f-]+\.log(?=.*alt=media)", request.target)
        ):
            first, last = map(int, re.findall(r"\d+", request.headers.get("range", f"0-{size}")))
            counts["bytes"] += min(last + 1, size) - first
        threading.Event().wait(latency)

    def run(label, *words):
        counts.clear()
        source = "--storage", folder / "repo", "--log", "gcs://bucket/log"
        printed = rehearsal.run(label, *words, *source)
        found[label] = rehearsal.figures[label]["requests"], counts["bytes"] / sum(sizes.values())
        return printed

    found = {}
    with (
        gcs_server(folder / "bucket") as endpoint,
        FaultProxy(endpoint, delayed).running() as proxy,
        mock.patch.dict(os.environ, STORAGE_EMULATOR_HOST=endpoint, NO_GCE_CHECK="true"),
        open_storage(parse_storage("gcs://bucket")) as storage,
    ):
        map_concurrently(lambda name: storage.write(name, files[name].read_bytes()), files)
        os.environ["STORAGE_EMULATOR_HOST"] = proxy.endpoint
        run("restore of a log", "restore", "--to", folder / "out")
        with Rdict(
            str(folder / "out"),
            Options(raw_mode=True),
            {e: Options(raw_mode=True) for e in ("default", "write")},
            AccessType.read_only(),
        ) as db:
            restored = sum(1 for _ in db.get_column_family("write").items())
        assert 0 < restored - 2 * flushes * stores * regions < 100
        changes = run("changes in a log", "changes", "--start-ts", end - FLUSH, "--format", "jsonl")
        assert changes.count("\n") == stores * regions
    return found
