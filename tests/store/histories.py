"""Generate random store histories: writes, per-CF flushes, ingestions, kills and restarts."""

from __future__ import annotations

import random
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from rocksdict import (
    AccessType,
    DBRecoveryMode,
    IngestExternalFileOptions,
    Options,
    Rdict,
    SstFileWriter,
    WriteBatch,
)

from tests.store.logged import FAMILIES, State, open_tuned

_KEYS = 60


@dataclass
class History:
    """A killed store; `states` has its contents after each change, in order."""

    path: Path
    states: list[State] = field(default_factory=lambda: [{}])

    @property
    def logs(self) -> list[Path]:
        """The paths of all WAL files, including obsolete ones."""
        return sorted(self.path.glob("*.log"))


def live(
    folder: Path, rng: random.Random, *, is_tracked: bool = True, changes: int = 40
) -> History:
    """Create a store with random changes and restarts in an empty `folder`, and then kill it.

    With `is_tracked`, the MANIFEST tracks the WAL files, as TiKV's does.
    """
    made = History(folder / "0")
    manifest_size = rng.choice((None, None, 1500, 4000))
    open_tuned(made.path, track_and_verify_wals_in_manifest=str(is_tracked).lower()).close()
    last = 0
    for life in range(rng.randint(1, 4)):
        with opened(made.path, manifest_size) as db:
            for _ in range(rng.randint(0, changes)):
                _change(db, made, rng, folder)
            if rng.random() < 0.8:  # a kill; else it is closed
                last = life + 1
                _copy(made.path, folder / str(last))
        if last == life + 1:
            shutil.rmtree(made.path)
            made.path = folder / str(last)
    return made


@contextmanager
def opened(path: Path, manifest_size: int | None = None) -> Iterator[Rdict]:
    """Open the store's RocksDB as TiKV does."""
    options, families = Options.load_latest(str(path))
    options.set_wal_recovery_mode(DBRecoveryMode.point_in_time())
    if manifest_size is not None:
        options.set_max_manifest_file_size(manifest_size)
    families.pop("default", None)
    for each in (options, *families.values()):
        each.set_disable_auto_compactions(True)
    db = Rdict(str(path), options, column_families=families, access_type=AccessType.read_write())
    try:
        yield db
    finally:
        db.close()


def content(db: Rdict) -> State:
    """Return all records of an open store."""
    state: State = {}
    for name in FAMILIES:
        for key, value in db.get_column_family(name).items():
            assert isinstance(key, bytes)
            state[name, key] = value
    return state


def _change(db: Rdict, made: History, rng: random.Random, folder: Path) -> None:
    number = rng.random()
    family = rng.choice(FAMILIES)
    if number < 0.7:
        made.states.append(_write(db, made.states[-1], rng))
    elif number < 0.85:
        db.get_column_family(family).flush()
    elif number < 0.95:
        made.states.append(_ingest(db, family, made.states[-1], rng, folder))
    else:
        db.get_column_family(family).compact_range(None, None)


def _write(db: Rdict, before: State, rng: random.Random) -> State:
    state = dict(before)
    batch = WriteBatch(raw_mode=True)
    families = rng.sample(FAMILIES, rng.randint(1, 2))
    for _ in range(rng.choice((1, 1, 3, 20))):
        name = rng.choice(families)
        key = b"z%03d" % rng.randrange(_KEYS)
        handle = db.get_column_family_handle(name)
        if rng.random() < 0.2:
            batch.delete(key, handle)
            state.pop((name, key), None)
        else:
            value = rng.randbytes(rng.choice((4, 40, 4000)))
            batch.put(key, value, handle)
            state[name, key] = value
    db.write(batch)
    return state


def _ingest(db: Rdict, family: str, before: State, rng: random.Random, folder: Path) -> State:
    state = dict(before)
    paths = []
    keys = sorted(rng.sample(range(_KEYS), 6))
    for number in range(rng.randint(1, 2)):
        paths.append(folder / f"{number}.sst")
        writer = SstFileWriter(Options(raw_mode=True))
        writer.open(str(paths[-1]))
        for key in keys[number * 3 : number * 3 + 3]:
            state[family, b"z%03d" % key] = value = rng.randbytes(5)
            writer[b"z%03d" % key] = value
        writer.finish()
    db.get_column_family(family).ingest_external_file(
        [str(path) for path in paths], IngestExternalFileOptions()
    )
    for path in paths:
        path.unlink()
    return state


def _copy(path: Path, to: Path) -> None:
    """Copy an open store as a kill would leave it, skipping files deleted during the copy."""
    while True:
        try:
            shutil.copytree(path, to)
        except shutil.Error:
            shutil.rmtree(to)
        else:
            return
