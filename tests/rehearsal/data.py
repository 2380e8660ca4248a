"""Generate the rehearsal's tables, older backups and stopped store."""

import hashlib
import json
import os
import random
import time
from contextlib import contextmanager
from unittest import mock

from msgspec.structs import replace
from rocksdict import Options, Rdict, SstFileWriter

from bkctl.codec.tso import compose, physical_ms
from bkctl.keys import ALL_KEYS
from bkctl.repository.backupmeta.covered_keys import CoveredKeys
from bkctl.repository.backupmeta.meta import BackupMeta, encode_meta
from bkctl.repository.backupmeta.names import default_backup_name
from bkctl.sst.format.file_reader import FileReader
from bkctl.sst.read.reader import SstReader
from examples.tikv_store import TikvStore
from tests.support.fake_cluster import data
from tests.support.fake_cluster.records import Write, versioned
from tests.support.source.running_stores import write_raft_logs
from tests.tidb.made import MadeTidb, number, row_key, row_v2

REGIONS_PER_TABLE, _FIRST_ID = 5, 101


def region_bounds(regions):
    places = (divmod(n, REGIONS_PER_TABLE) for n in range(regions))
    return [row_key(_FIRST_ID + table, number(10 * part)) for table, part in places]


class Tables(MadeTidb):
    """TiDB's tables in a fake cluster, each with one row and several Regions."""

    def __init__(self, cluster, regions):
        self._cluster, self._bounds, self.keys = cluster, region_bounds(regions), set()
        super().__init__(None, 0)
        for n in range(regions // REGIONS_PER_TABLE):
            assert self.create_table("test", f"t{n}")["id"] == _FIRST_ID + n
        self.write(every=1)

    def put(self, key, value):
        self.keys.add(key)
        self._cluster.commit(key, self._cluster.now(), self._cluster.now(), value)

    def write(self, every):
        """Change the row of some tables, and make the stores' files current."""
        draw = random.Random(every)
        for key in self._bounds[:: every * REGIONS_PER_TABLE]:
            self.put(key, row_v2({2: draw.randbytes(10).hex().encode()}))
        for store in self._cluster.state.stores.values():
            store.data.flush()
        write_raft_logs(self._cluster)


@contextmanager
def ingesting_as_writes():
    """Have the fake write the records of ingested files, because RocksDB is slow with so many."""

    def records(self, path):
        with FileReader(path) as reader:
            return list(SstReader(reader, path.name).entries(None))

    def ingest(self, family, paths):
        self.write([data.Change(family, *pair) for path in paths for pair in records(self, path)])

    with (
        mock.patch.object(data.FileReader, "_records", records),
        mock.patch.object(data.StoreData, "ingest", ingest),
    ):
        yield


def add_backup(storage, like, claim, end_ts, base=None):
    """Publish a backup without files that has the lists of the report `like`; return its report."""
    start_ts = base.end_ts if base else 0
    report = replace(
        like,
        name=default_backup_name(end_ts, "incr" if base else "full"),
        start_ts=start_ts,
        end_ts=end_ts,
        complete_through=end_ts,
        started_at=physical_ms(end_ts) / 1000,
        seconds=0.0,
        covered=(CoveredKeys(ALL_KEYS.span, start_ts, end_ts, bool(base)),),
        base=base.name if base else "",
        base_end_ts=start_ts,
        base_sha256=base.backupmeta_sha256 if base else b"",
        **dict.fromkeys(("files", "size", "total_kvs", "total_bytes", "crc64xor"), 0),
    )
    meta = encode_meta(BackupMeta(like.cluster_id, "", (), start_ts, end_ts))
    report, fields = (
        replace(report, backupmeta_sha256=hashlib.sha256(meta).digest()),
        json.loads(claim),
    )
    fields["settings"] |= {"start_ts": start_ts, "end_ts": end_ts, "base": report.base}
    storage.write(f"{report.name}/backup.lock", json.dumps(fields).encode())
    storage.write(f"{report.name}/report.json", report.to_json())
    storage.write(f"{report.name}/backupmeta", meta)
    return report


def add_older_backups(storage, like, claim, count):
    """Add weekly chains before the report `like`, with up to 2,000 of its Regions."""
    like, report = (
        replace(like, replicas=like.replicas[:2000], contents=like.contents[:2000]),
        None,
    )
    for night in range(count):
        end_ts = like.end_ts - compose((count - night) * 86_400_000)
        report = add_backup(storage, like, claim, end_ts, report if night % 7 else None)


def make_stopped_store(path, files):
    """Write a store with one key in each of its write CF's SST files."""
    with TikvStore(path) as store:
        store.set_regions([(2, b"", b"", 1)])
    options, ts = Options(raw_mode=True), compose(int(time.time() - 60) * 1000)
    options.set_disable_auto_compactions(True)
    options.set_max_open_files(100)
    paths = [str(path.with_name(f"{n}.sst")) for n in range(files)]
    for n, name in enumerate(paths):
        writer = SstFileWriter(options)
        writer.open(name)
        writer[versioned(b"k%08d" % n, ts + 1)] = Write("P", ts, b"value").to_bytes()
        writer.finish()
    db = Rdict(str(path), options, dict.fromkeys(Rdict.list_cf(str(path)), options))
    db.get_column_family("write").ingest_external_file(paths)
    db.close()
    for name in paths:
        os.unlink(name)
