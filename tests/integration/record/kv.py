"""Record clusters without TiDB. The true totals come from TiKV's own backup service."""

from __future__ import annotations

import shutil
from collections.abc import Iterable
from functools import reduce
from operator import xor
from pathlib import Path
from random import Random

import zstandard

from bkctl.clients.ingest.splitting import split_regions
from bkctl.clients.kv.raw_writes import RawChange, write_raw
from bkctl.clients.kv.reading import pairs_of, raw_pages
from bkctl.clients.kv.transaction import Transaction
from bkctl.clients.pd import PdClient
from bkctl.clients.tikv import StoreClient
from bkctl.codec.proto import backup_pb2, backup_service_pb2, kvrpcpb_pb2
from examples.make_store import row_key
from tests.integration.cluster import Cluster, Settings
from tests.integration.programs import Release
from tests.integration.record.files import flush, pack, write_json
from tests.integration.tools import br

LOCKED = b"zz/lock/"
_TABLES, _LAST_TABLE = (100, 101, 102), 1000
_LAST_WRITES = 600


def _value(rng: Random) -> bytes:
    """Return a value that fits in the write CF, or needs the default CF or a blob file."""
    (size,) = rng.choices((20, 60, 300, 1500), (50, 35, 12, 3))
    return (rng.randbytes(6).hex().encode() * size)[:size]


def _totals(files: Iterable[backup_pb2.File]) -> dict[str, object]:
    files = list(files)
    return {
        "total_kvs": sum(file.total_kvs for file in files),
        "total_bytes": sum(file.total_bytes for file in files),
        "crc64xor": f"{reduce(xor, (file.crc64xor for file in files), 0):016x}",
    }


class Workload:
    """Transactions on a running cluster, and what TiKV answers about them."""

    def __init__(self, cluster: Cluster, pd: PdClient) -> None:
        self.cluster, self.pd, self.client = cluster, pd, StoreClient(pd)
        ids = {store.address: store.id for store in pd.stores()}
        self.store_ids = [ids[cluster.address(store.name)] for store in cluster.stores]
        self._rng = Random(1)
        self._windows: list[dict[str, object]] = []
        self._checkpoints: list[int] = []
        self._acked: list[str] = []

    def write_history(self, rows: int) -> None:
        """Insert rows and change them twice. The last changes stay in the WAL."""
        keys = [row_key(table, row) for table in _TABLES for row in range(rows // len(_TABLES))]
        split_regions(self.client, [row_key(table, 100) for table in _TABLES[1:]])
        self._change(keys, deletes=0)
        self._checkpoints.append(self.pd.tso())
        flush(self.pd)
        for _ in range(2):
            self._change(self._rng.sample(keys, rows // 5), deletes=0.2)
        self._checkpoints.append(self.pd.tso())
        flush(self.pd)
        self._change(self._rng.sample(keys, rows // 5), deletes=0.2)
        self._leave_locks()
        self._checkpoints.append(self.pd.tso())
        first, second, third = self._checkpoints
        self._back_up("full1", 0, first)
        self._back_up("full2", 0, second)
        self._back_up("full3", 0, third, b"", LOCKED)
        self._back_up("inc12", first, second)
        self._back_up("inc13", first, third, b"", LOCKED)
        self._back_up("mid", 0, second, keys[rows // 4], keys[rows // 2])

    def write_last_keys(self, count: int) -> None:
        """Commit keys one by one, and note each acknowledgement."""
        for row in range(count):
            key, value = row_key(_LAST_TABLE, row), _value(self._rng)
            commit_ts = Transaction(self.client, self.pd.tso(), [(key, value)], 1).run()
            self._acked.append(f"{key.hex()} {value.hex()} {commit_ts}\n")
        self._back_up("acked", 0, self.pd.tso(), row_key(_LAST_TABLE, 0)[:8], b"u")

    def kill_and_save(self, out: Path) -> None:
        regions = sorted(self.cluster.ask_pd("regions")["regions"], key=lambda r: r["start_key"])
        truth = {
            "cluster_id": self.pd.cluster_id,
            "store_ids": self.store_ids,
            "region_ids": [region["id"] for region in regions],
            "acked_region_id": self.client.region_of(row_key(_LAST_TABLE, 0)).id,
            "checkpoints": self._checkpoints,
            "windows": self._windows,
        }
        self.cluster.kill()
        pack(out / "stores.tar.zst", self.cluster.stores)
        write_json(out / "truth.json", truth)
        (out / "acked.tsv.zst").write_bytes(zstandard.compress("".join(self._acked).encode()))

    def _change(self, keys: list[bytes], deletes: float) -> None:
        """Write the keys in transactions of 50, and roll every tenth back."""
        for number, first in enumerate(range(0, len(keys), 50)):
            changes = [
                (key, None if self._rng.random() < deletes else _value(self._rng))
                for key in sorted(keys[first : first + 50])
            ]
            transaction = Transaction(self.client, self.pd.tso(), changes, 1)
            transaction.prewrite()
            if number % 10 == 3:
                transaction.roll_back()
            else:
                transaction.commit()

    def _leave_locks(self) -> None:
        """Abandon a transaction at each stage of its commit."""
        for stage in ("prewritten", "no-primary", "committed", "async", "async-incomplete"):
            keys = [b"%s%s/%d" % (LOCKED, stage.encode(), number) for number in range(6)]
            written = {"no-primary": keys[1:], "async-incomplete": keys[:-1]}.get(stage, keys)
            start_ts = self.pd.tso()
            prewrite = kvrpcpb_pb2.PrewriteRequest(
                mutations=[
                    kvrpcpb_pb2.Mutation(key=key, value=key * (1 + 5 * number))
                    for number, key in enumerate(written)
                ],
                primary_lock=keys[0],
                start_version=start_ts,
                lock_ttl=3000,
            )
            if stage.startswith("async"):
                # bkctl's definition omits the fields use_async_commit (11) and secondaries (12).
                secondaries = b"".join(b"\x62%c%s" % (len(key), key) for key in keys[1:])
                prewrite.MergeFromString(b"\x58\x01" + secondaries)
            answer, _ = self.client.call(keys[0], lambda store: store.tikv.KvPrewrite, prewrite)
            assert not answer.errors, answer
            if stage == "committed":
                commit = kvrpcpb_pb2.CommitRequest(
                    start_version=start_ts, keys=keys[:1], commit_version=self.pd.tso()
                )
                answer, _ = self.client.call(keys[0], lambda store: store.tikv.KvCommit, commit)
                assert not answer.HasField("error"), answer

    def _back_up(
        self, name: str, start_ts: int, end_ts: int, start_key: bytes = b"", end_key: bytes = b""
    ) -> None:
        """Have TiKV back up a time and key range to noop storage, and record the totals."""
        request = backup_service_pb2.BackupRequest(
            cluster_id=self.pd.cluster_id,
            start_key=start_key,
            end_key=end_key,
            start_version=start_ts,
            end_version=end_ts,
            storage_backend=backup_service_pb2.StorageBackend(noop=backup_service_pb2.Noop()),
        )
        # A third store leads no Region, and may be dead.
        stubs = [self.client.services_of(each).backup for each in self.store_ids[:2]]
        answers = [answer for stub in stubs for answer in stub.backup(request, timeout=120)]
        answers.sort(key=lambda answer: answer.start_key)
        assert not any(answer.HasField("error") for answer in answers), answers
        starts, ends = [each.start_key for each in answers], [each.end_key for each in answers]
        assert [start_key, *ends] == [*starts, end_key], "a leader has moved"
        window = {"name": name, "start_ts": start_ts, "end_ts": end_ts}
        window |= {"start_key": start_key.hex().upper(), "end_key": end_key.hex().upper()}
        self._windows.append(window | _totals(file for each in answers for file in each.files))


def record_one_store(home: Path, out: Path, **settings: bool) -> None:
    with Cluster(home, Release(), Settings(**settings)) as cluster:
        cluster.start(tidb=False)
        with PdClient(cluster.pd) as pd:
            workload = Workload(cluster, pd)
            workload.write_history(1500)
            workload.write_last_keys(_LAST_WRITES // 4)
            workload.kill_and_save(out)
    if cluster.settings.encrypted:
        shutil.copyfile(home / "master.key", out / "master.key")


def record_three_stores(home: Path, out: Path) -> None:
    """Record a cluster whose store tikv3 dies first, and misses a split and the last writes."""
    with Cluster(home, Release(), Settings(stores=3)) as cluster:
        # The stale store gets the lowest ID, so that a choice by ID alone would be wrong.
        cluster.store_names = []
        for name in ("tikv3", "tikv1", "tikv2"):
            cluster.store_names.append(name)
            cluster.start(tidb=False, replicated=name == "tikv2")
        with PdClient(cluster.pd) as pd:
            workload = Workload(cluster, pd)
            _move_leaders(cluster, workload.store_ids[:2])
            workload.write_history(6000)
            cluster.kill(["tikv3"])
            split_regions(workload.client, [row_key(_TABLES[0], 1000)])
            workload.write_last_keys(_LAST_WRITES)
            workload.kill_and_save(out)


def _move_leaders(cluster: Cluster, store_ids: list[int]) -> None:
    """Spread all leaders over these stores, and keep them there."""
    assert cluster.tell_pd("config", {"leader-schedule-limit": 0, "hot-region-schedule-limit": 0})

    def have_moved() -> bool:
        regions = sorted(cluster.ask_pd("regions")["regions"], key=lambda region: region["id"])
        moves = [
            {"name": "transfer-leader", "region_id": region["id"], "to_store_id": target}
            for number, region in enumerate(regions)
            if region["leader"]["store_id"] != (target := store_ids[number % len(store_ids)])
        ]
        for move in moves:
            cluster.tell_pd("operators", move)
        return not moves

    cluster.wait_for("the leaders", have_moved)


def _raw_totals(client: StoreClient, has_ttl: bool) -> dict[str, object]:
    request = backup_service_pb2.BackupRequest(
        cluster_id=client.pd.cluster_id,
        storage_backend=backup_service_pb2.StorageBackend(noop=backup_service_pb2.Noop()),
    )
    # bkctl's definition omits the fields is_raw_kv (10), cf (11) and dst_api_version (15).
    request.MergeFromString(b"\x50\x01\x5a\x07default\x78%c" % has_ttl)
    (store,) = client.pd.stores()
    answers = list(client.services_of(store.id).backup.backup(request, timeout=120))
    assert answers
    assert not any(answer.HasField("error") for answer in answers), answers
    return _totals(file for answer in answers for file in answer.files)


def record_raw(home: Path, out: Path, api_version: int, has_ttl: bool) -> None:
    """Record a RawKV store with 1,000 live pairs, and for API V1 a backup of it by br."""
    config = f"storage.api-version = {api_version}\nstorage.enable-ttl = {str(has_ttl).lower()}"
    is_v2, rng = api_version == 2, Random(1)
    prefix, family = (b"r\0\0\0", "") if is_v2 else (b"", "default")
    keys = [prefix + b"key%04d" % number for number in range(1250)]
    bounds = prefix + b"k", prefix + b"l"
    with Cluster(home, Release(), Settings(tikv=config)) as cluster:
        cluster.start(tidb=False)
        with PdClient(cluster.pd) as pd:
            client = StoreClient(pd, 2 if is_v2 else 0, is_raw=True)
            split_regions(client, [keys[len(keys) // 2]])
            write_raw(client, family, [RawChange(key, _value(rng)) for key in keys])
            flush(pd)
            century = 100 * 365 * 86_400 if has_ttl else 0
            write_raw(client, family, [RawChange(key, _value(rng), century) for key in keys[::3]])
            write_raw(client, family, [RawChange(key, None) for key in keys[::10]])
            expiring = b"expires" if has_ttl else None
            write_raw(client, family, [RawChange(key, expiring, 1) for key in keys[5::10]])

            def scan() -> dict[str, str]:
                pairs = pairs_of(raw_pages(client, family, *bounds))
                return {key.hex(): value.hex() for key, value in pairs}

            cluster.wait_for("keys to expire", lambda: len(scan()) == 1000)
            write_json(out / "raw.json.zst", {"live": scan()})
            if not is_v2:
                write_json(out / "truth.json", {"raw": _raw_totals(client, has_ttl)})
        if not has_ttl:  # br cannot back up the other API versions.
            start, end = (bound.hex() for bound in bounds)
            br(cluster, "backup", "raw", "--start", start, "--end", end, "-s", home / "br-raw")
            pack(out / "backups.tar.zst", [home / "br-raw"])
    pack(out / "stores.tar.zst", cluster.stores)
