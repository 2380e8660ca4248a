"""Write random histories of API V2 RawKV data, and back them up."""

from __future__ import annotations

import random
from pathlib import Path
from typing import Any

from rocksdict import AccessType, Options, Rdict

from bkctl.codec.memcomparable import decode, encode
from bkctl.codec.tso import compose
from bkctl.repository.backup_dir.report import Report
from bkctl.store.datadir.store_ident import API_V2
from examples.tikv_store import TikvStore
from tests.support.take_backup import backup, whole

BEGIN = 1_700_000_000
MAX_TS = (1 << 64) - 1


class RawHistory:
    """Writes random RawKV API V2 puts with TTLs and deletes, and models the expected result."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self.second = BEGIN
        self.versions: dict[bytes, list[tuple[int, bytes, int, bool]]] = {}

    def play(self, path: Path, steps: int) -> None:
        self.second += 1  # nothing is written at or before a backup's end once it is taken
        with TikvStore(path, api_version=API_V2) as store:
            for _ in range(steps):
                self.second += self._rng.randint(0, 3)
                self._step(store)

    def _step(self, store: TikvStore) -> None:
        rng = self._rng
        key = b"r\x00\x00" + bytes([rng.randint(0, 2)]) + rng.choice((b"", b"a", b"abcdefgh", b"z"))
        ts = compose(self.second * 1000, len(self.versions.get(key, ())))
        deleted = rng.random() < 0.25
        expiry = self.second + rng.randint(1, 20) if rng.random() < 0.3 and not deleted else 0
        value = b"" if deleted else rng.randbytes(rng.choice((0, 3, 400)))
        stored = value + (expiry.to_bytes(8, "big") if expiry else b"")
        stored += bytes([(1 if expiry else 0) | (2 if deleted else 0)])
        store.put_raw(encode(key) + (MAX_TS ^ ts).to_bytes(8, "big"), stored)
        self.versions.setdefault(key, []).append((ts, value, expiry, deleted))

    def as_of(self, end_ts: int) -> dict[bytes, bytes]:
        found = {}
        for key, versions in self.versions.items():
            seen = [version for version in versions if version[0] <= end_ts]
            if seen:
                _, value, expiry, deleted = seen[-1]
                if not deleted and not (expiry and expiry <= (end_ts >> 18) // 1000):
                    found[key] = value
        return found

    @property
    def now(self) -> int:
        return compose(self.second * 1000 + 999)


def take(path: Path, repository: Path, **options: Any) -> Report:
    return backup(path, repository, load_regions=whole, is_raw=True, **options)


def held(path: Path, end_ts: int) -> dict[bytes, bytes]:
    """Return a restored directory's RawKV pairs that are live at `end_ts`, using only RocksDB."""
    access = AccessType.read_only(False)
    db = Rdict(str(path), Options(raw_mode=True), access_type=access)
    found: dict[bytes, bytes] = {}
    seen = set()
    for data_key, stored in db.items():
        assert isinstance(data_key, bytes)
        assert isinstance(stored, bytes)
        key = decode(data_key[1:-8])
        if key in seen or key in found:
            continue
        seen.add(key)
        value, flags = stored[:-1], stored[-1]
        expiry = int.from_bytes(value[-8:], "big") if flags & 1 else 0
        value = value[:-8] if flags & 1 else value
        if not flags & 2 and not (expiry and expiry <= (end_ts >> 18) // 1000):
            found[key] = value
    db.close()
    return found
