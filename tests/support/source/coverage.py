"""Back up a cluster with changing Regions, and read which keys the backups hold."""

from __future__ import annotations

import random
import shutil
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from rocksdict import AccessType, Options, Rdict

from bkctl.codec.memcomparable import decode, encode
from bkctl.keys import KeySet
from bkctl.regions.local_state import PeerState, encode_region_local_state, region_state_key
from bkctl.regions.region import Peer, Region, RegionEpoch
from bkctl.regions.region_map import RegionMap
from bkctl.repository.backup_dir.report import Report
from bkctl.repository.read.chain_reader import BackupChoice
from bkctl.restore.directory.run import RestoreResult, restore
from bkctl.restore.plan import RestoreRequest
from bkctl.storage.url import parse_storage
from examples.tikv_store import TikvStore
from tests.support.open_store import KeptOpen
from tests.support.take_backup import backup

KEYS = [b"k%02d" % i for i in range(24)]
HERE, THERE = Peer(1, 1), Peer(2, 2)


@dataclass
class Cluster(KeptOpen):
    """A model of two stores, of which only the first has a RocksDB; `truth` has all commits."""

    folder: Path
    rng: random.Random
    truth: dict[bytes, list[tuple[int, bytes | None]]] = field(default_factory=dict)
    # What the first store has not applied, as it is away from it.
    missed: list[tuple[bytes, int, bytes | None]] = field(default_factory=list)
    regions: list[Region] = field(default_factory=list)
    away: set[int] = field(default_factory=set)
    applying: set[int] = field(default_factory=set)
    ts: int = 100
    next_id: int = 10

    def tick(self) -> int:
        self.ts += 10
        return self.ts

    def region_of(self, key: bytes) -> Region:
        encoded = encode(key)
        return next(
            region
            for region in self.regions
            if region.start_key <= encoded and (not region.end_key or encoded < region.end_key)
        )

    def write_some(self) -> None:
        """Commit random writes; this store misses those to Regions that it does not have now."""
        for key in self.rng.sample(KEYS, self.rng.randint(1, len(KEYS))):
            value = None if self.rng.random() < 0.3 else b"v%d" % self.ts
            ts = self.tick()
            self.truth.setdefault(key, []).append((ts, value))
            if self.region_of(key).id in self.away | self.applying:
                self.missed.append((key, ts, value))
            else:
                _commit(self.opened, key, ts, value)

    def move(self) -> None:
        """Split Regions and move them between the stores; returning Regions get missed writes."""
        for _ in range(self.rng.randint(0, 2)):
            self._split()
        for region in self.regions:
            chance = self.rng.random()
            self.away.discard(region.id)
            self.applying.discard(region.id)
            if chance < 0.15:
                self.away.add(region.id)
            elif chance < 0.25:
                self.applying.add(region.id)
        self._catch_up()
        self.write_states()

    def _split(self) -> None:
        key = self.rng.choice(KEYS[1:])
        old = self.region_of(key)
        if old.start_key == encode(key):
            return
        epoch = RegionEpoch(1, old.epoch.version + 1)
        left = Region(old.id, old.start_key, encode(key), epoch, (HERE, THERE))
        self.next_id += 1
        right = Region(self.next_id, encode(key), old.end_key, epoch, (HERE, THERE))
        self.regions.remove(old)
        self.regions += [left, right]
        for group in (self.away, self.applying):
            if old.id in group:
                group.add(right.id)

    def _catch_up(self) -> None:
        gone = self.away | self.applying
        back = [each for each in self.missed if self.region_of(each[0]).id not in gone]
        self.missed = [each for each in self.missed if each not in back]
        for key, ts, value in back:
            _commit(self.opened, key, ts, value)

    def write_states(self) -> None:
        self.put_states(dict.fromkeys(self.applying, PeerState.APPLYING))

    def put_states(self, states: dict[int, PeerState]) -> None:
        """Write each Region's RegionLocalState, which is Normal unless `states` has another."""
        raft = self.opened._families["raft"]
        for region in self.regions:
            state = states.get(region.id, PeerState.NORMAL)
            raft[region_state_key(region.id)] = encode_region_local_state(state, region)

    def pd_map(self) -> list[Region]:
        """Return the Regions with their current leaders, as PD would list them."""
        return [
            Region(r.id, r.start_key, r.end_key, r.epoch, r.peers, self._leader(r))
            for r in self.regions
        ]

    def _leader(self, region: Region) -> Peer:
        return THERE if region.id in self.away | self.applying else HERE

    def as_of(self, ts: int) -> dict[bytes, bytes]:
        state = {}
        for key, versions in self.truth.items():
            value = next((v for at, v in reversed(versions) if at <= ts), None)
            if value is not None:
                state[key] = value
        return state


def _commit(store: TikvStore, key: bytes, ts: int, value: bytes | None) -> None:
    if value is None:
        store.must_prewrite_delete(key, key, ts - 1)
    else:
        store.must_prewrite_put(key, value, key, ts - 1)
    store.must_commit(key, ts - 1, ts)


def new_cluster(path: Path, rng: random.Random) -> Cluster:
    cluster = Cluster(path, rng)
    cluster.regions = [Region(2, b"", b"", RegionEpoch(1, 1), (HERE, THERE))]
    return cluster


def held(path: Path, end_ts: int) -> dict[bytes, bytes]:
    """Return the pairs visible at `end_ts` in a restored directory, read with RocksDB alone."""
    families = {name: Options(raw_mode=True) for name in Rdict.list_cf(str(path))}
    access = AccessType.read_only(False)
    db = Rdict(str(path), Options(raw_mode=True), column_families=families, access_type=access)
    found: dict[bytes, bytes] = {}
    seen: set[bytes] = set()
    if "write" in families:
        for data_key, record in db.get_column_family("write").items():
            assert isinstance(data_key, bytes)
            assert isinstance(record, bytes)
            key = decode(data_key[1:-8])
            commit_ts = int.from_bytes(data_key[-8:], "big") ^ ((1 << 64) - 1)
            if key in seen or commit_ts > end_ts:
                continue
            seen.add(key)
            if record[:1] == b"P":
                found[key] = record[record.index(b"v", 1) + 2 :]
    db.close()
    return found


def restored(
    repository: Path, target: Path, name: str | None = None, **options: Any
) -> RestoreResult:
    choice = BackupChoice(parse_storage(str(repository)), name)
    return restore(RestoreRequest(choice, target, **options))


def take_night(
    cluster: Cluster, repository: Path, regions: list[Region], name: str, **options: Any
) -> Report:
    region_map = RegionMap.build(regions)
    report = backup(
        cluster.store,
        repository,
        load_regions=lambda source: (region_map, []),
        incremental=True,
        end_ts=cluster.tick(),
        name=name,
        **options,
    )
    covered = KeySet.of(each.keys for each in report.covered or ())
    assert KeySet.of(each.keys for each in report.uncovered) & covered == KeySet(())
    if report.status != "ok":
        assert report.errors
        assert not (repository / name / "backupmeta").exists()
        shutil.rmtree(repository / name, ignore_errors=True)
    return report
