"""Back up RawKV pairs without timestamps, and read them back."""

from __future__ import annotations

import random
from itertools import pairwise
from pathlib import Path
from typing import Any

from rocksdict import AccessType, Options, Rdict

from bkctl.codec.tso import compose
from bkctl.regions.region import Region, RegionEpoch
from bkctl.regions.region_map import RegionMap
from bkctl.repository.backup_dir.report import Report
from bkctl.repository.read.chain_reader import BackupChoice, open_chain
from bkctl.restore.directory.run import restore
from bkctl.restore.plan import RestoreRequest
from bkctl.storage.url import open_storage, parse_storage
from bkctl.store.datadir.store_ident import API_V1, API_V1TTL
from examples.tikv_store import TikvStore
from tests.support.take_backup import backup

BEGIN = 1_700_000_000
KEYS = [bytes([letter]) * length for letter in b"abcdefghijkl" for length in (1, 2, 9)]


class Pairs:
    """A RawKV store, and a model of its key-value pairs."""

    def __init__(self, path: Path, rng: random.Random, api_version: int) -> None:
        self.path, self._rng, self._api_version = path, rng, api_version
        self.second = BEGIN
        self.stored: dict[bytes, bytes] = {}

    @property
    def now(self) -> int:
        return compose(self.second * 1000)

    def play(self) -> None:
        """Put and delete random keys, and sometimes delete all keys with one prefix."""
        rng = self._rng
        self.second += rng.randint(1, 30)
        changed = rng.sample(KEYS, rng.choice((0, 1, 3, 12)))
        first = rng.choice(KEYS)
        cleared = [key for key in KEYS if first <= key < first + b"\xff"] * rng.randint(0, 1)
        with TikvStore(self.path, api_version=self._api_version) as store:
            for key in (*changed, *cleared):
                if key in cleared or (key in self.stored and rng.random() < 0.4):
                    store.put_raw(key, None)
                    self.stored.pop(key, None)
                    continue
                value = rng.choice((b"", b"same", rng.randbytes(40)))
                if self._api_version == API_V1TTL:
                    expiry = rng.choice((0, self.second + rng.randint(1, 40)))
                    value += expiry.to_bytes(8, "big")
                store.put_raw(key, value)
                self.stored[key] = value

    def live(self) -> dict[bytes, bytes]:
        """Return the unexpired key-value pairs, which a backup taken now must contain."""
        if self._api_version == API_V1:
            return dict(self.stored)
        expiries = {key: int.from_bytes(value[-8:], "big") for key, value in self.stored.items()}
        return {
            key: value
            for key, value in self.stored.items()
            if not expiries[key] or expiries[key] > self.second
        }


def regions(*borders: bytes) -> Any:
    """Return a Region map loader for Regions that are split at the keys `borders`."""
    bounds = [b"", *borders, b""]
    made = [
        Region(number, start, end, RegionEpoch(1, 1), (), None)
        for number, (start, end) in enumerate(pairwise(bounds), 1)
    ]
    return lambda source: (RegionMap.build(made), [])


def take(pairs: Pairs, repository: Path, name: str, *borders: bytes, **options: Any) -> Report:
    settings = {"incremental": True, "jobs": 1, "end_ts": pairs.now} | options
    loader = regions(*borders)
    return backup(pairs.path, repository, name=name, load_regions=loader, is_raw=True, **settings)


def restored(repository: Path, target: Path, name: str) -> dict[bytes, bytes]:
    """Restore the backup `name` to `target`, and return its pairs as RocksDB reads them."""
    restore(RestoreRequest(BackupChoice(parse_storage(str(repository)), name=name), target))
    db = Rdict(str(target), Options(raw_mode=True), access_type=AccessType.read_only(False))
    found = {bytes(key)[1:]: bytes(value) for key, value in db.items()}  # type: ignore[arg-type]
    db.close()
    return found


def read_out(repository: Path, name: str) -> dict[bytes, bytes]:
    """Return the pairs that a scan of a backup chain finds; assert that point lookups agree."""
    with open_storage(parse_storage(str(repository))) as storage:
        chain = open_chain(storage, name)
        found = {answer.key: answer.value or b"" for answer in chain.scan(b"", b"")}
        assert all(chain.get(key).value == found.get(key) for key in KEYS)
    return found
