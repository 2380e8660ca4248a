"""Tests that a failed or killed restore leaves no partial directory, and keeps its downloads."""

from __future__ import annotations

import os
import random
import shutil
import subprocess
import sys
import threading
from dataclasses import dataclass
from pathlib import Path

import pytest

from bkctl.codec.encryption.cipher import Cipher
from bkctl.errors import StorageError
from bkctl.maintain.fetch.download import FetchMethod, FetchSettings
from bkctl.maintain.fetch.progress import FetchProgress
from bkctl.repository.read.chain_reader import BackupChoice, ChainReader
from bkctl.restore.directory import run as restore_module
from bkctl.restore.directory.run import restore
from bkctl.restore.plan import RestoreRequest
from bkctl.storage.limit import TokenBucket
from bkctl.storage.local import LocalReader
from bkctl.storage.url import parse_storage
from tests.maintain.merge.chains import generated_chain
from tests.storage.clouds import url_of
from tests.storage.servers import gcs_server
from tests.support.inline_execution import inline
from tests.support.oracles import ROOT, require_tool
from tests.support.restore.directories import CUTS, chain, full, restored
from tests.support.soak import rounds
from tests.support.take_backup import files_of

pytestmark = pytest.mark.thorough

KILLS = rounds(2, soak=24)
SEED = 1
MOMENTS = 120
"""A few more than a whole run has (`tests.restore.killed`)."""
KEY = Cipher("aes128-ctr", bytes(range(16)))


def dump(target: Path) -> list[bytes]:
    """Return the output of `ldb scan` for the write CF and the default CF of `target`."""
    ldb = require_tool("ldb")
    told = [
        subprocess.run(
            [ldb, f"--db={target}", f"--column_family={family}", "scan", "--hex"],
            capture_output=True,
            check=True,
        ).stdout
        for family in ("write", "default")
    ]
    assert told[0]
    return told


@dataclass(frozen=True, slots=True)
class Truth:
    """A backup chain, and `dumps` of fresh restores of its last two backups.

    `older` is the restored directory of the second-to-last backup.
    """

    repository: Path
    older: Path
    dumps: dict[int, list[bytes]]

    def place_older(self, target: Path) -> None:
        """Copy the restored directory of the second-to-last backup to `target`, with hard links."""
        shutil.copytree(self.older, target, copy_function=os.link)


@pytest.fixture(scope="module")
def truth(tmp_path_factory: pytest.TempPathFactory) -> Truth:
    folder = tmp_path_factory.mktemp("truth")
    dumps = {}
    with inline():
        chain("mvcc-short", folder / "repo")
        for end_ts in CUTS[2:]:
            restored(folder / "repo", folder / f"db-{end_ts}", at=end_ts)
            dumps[end_ts] = dump(folder / f"db-{end_ts}")
    return Truth(folder / "repo", folder / f"db-{CUTS[2]}", dumps)


@pytest.fixture
def elsewhere(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make restores treat the repository as remote, so that they download its files."""
    monkeypatch.setattr(restore_module, "_local_root", lambda spec: None)


def killed(moment: int, *args: object) -> bool:
    """Run a restore to be killed at file operation `moment`; return False if it finishes first."""
    command = [sys.executable, "-m", "tests.restore.killed", str(moment), "restore"]
    done = subprocess.run([*command, *map(str, args)], cwd=ROOT, capture_output=True, text=True)
    assert done.returncode in (0, -9), done.stderr
    return done.returncode != 0


def test_a_repeatedly_killed_restore_ends_with_the_same_data(truth: Truth, tmp_path: Path) -> None:
    rng, target = random.Random(SEED), tmp_path / "db"
    for _ in range(KILLS):
        if not killed(rng.randrange(1, MOMENTS), "--storage", truth.repository, "--to", target):
            assert [path.name for path in tmp_path.iterdir()] == ["db"]
        if target.exists():
            assert dump(target) == truth.dumps[CUTS[3]]
            shutil.rmtree(target)
    restored(truth.repository, target)
    assert dump(target) == truth.dumps[CUTS[3]]
    assert [path.name for path in tmp_path.iterdir()] == ["db"]


def test_an_update_that_is_killed_leaves_the_directory_old_or_new(
    truth: Truth, tmp_path: Path
) -> None:
    rng, target = random.Random(SEED), tmp_path / "db"
    truth.place_older(target)
    for _ in range(KILLS):
        moment = rng.randrange(1, MOMENTS)
        killed(moment, "--storage", truth.repository, "--to", target, "--update")
        found = dump(target)
        assert found in truth.dumps.values()
        if found == truth.dumps[CUTS[3]]:
            shutil.rmtree(target)
            truth.place_older(target)
    restored(truth.repository, target, update=True)
    assert dump(target) == truth.dumps[CUTS[3]]
    assert [path.name for path in tmp_path.iterdir()] == ["db"]


class Reads:
    """Counts the bytes read from SST files, and makes reads fail after `most` bytes."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.total, self.most = 0, 1 << 60
        self._lock, self._read_at = threading.Lock(), LocalReader.read_at
        monkeypatch.setattr(LocalReader, "read_at", lambda *args: self.read_at(*args))
        # The search for import jobs reads some blocks before the download, which is counted here.
        monkeypatch.setattr(ChainReader, "imports", lambda reader, keys: [])

    def read_at(self, reader: LocalReader, offset: int, length: int) -> bytes:
        data = self._read_at(reader, offset, length)
        if reader._name.endswith(".sst"):
            with self._lock:
                if self.total >= self.most:
                    raise StorageError("went away")
                self.total += len(data)
        return data


@pytest.mark.parametrize("cipher", [None, KEY], ids=["plain", "encrypted"])
def test_no_byte_is_fetched_twice_after_a_failure(
    cipher: Cipher | None,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    elsewhere: None,
) -> None:
    full(tmp_path / "repo", cipher=cipher)
    size = sum(file.size for file in files_of(tmp_path / "repo", "b"))
    monkeypatch.setattr("bkctl.maintain.fetch.download._CHUNK", 1000)
    reads, messages = Reads(monkeypatch), list[str]()
    request = RestoreRequest(
        BackupChoice(parse_storage(str(tmp_path / "repo")), cipher=cipher), tmp_path / "db"
    )
    for reads.most in (size // 3, 2 * size // 3):
        with pytest.raises(StorageError, match="went away"):
            restore(request, notify=messages.append)
        assert not (tmp_path / "db").exists()
    assert "will reuse them" in messages[-1]
    reads.most = 1 << 60
    result = restore(request)
    # All but the few bytes by which a key is tried first.
    assert size <= reads.total < size + 100
    assert dict(result.counts)[FetchMethod.KEPT] > 0
    assert sorted(path.name for path in tmp_path.glob("db*")) == ["db"]


@pytest.mark.parametrize("kept", ["whole", "in part"])
def test_a_corrupt_kept_file_is_fetched_again(
    kept: str, truth: Truth, tmp_path: Path, elsewhere: None
) -> None:
    """As after a loss of power: the file has its length, and other bytes."""
    killed(MOMENTS // 2, "--storage", truth.repository, "--to", tmp_path / "db")
    (fetched,) = tmp_path.glob("db.*/fetched")
    victims = sorted(fetched.glob("*.sst"))
    assert len(victims) > 1
    for victim in victims:
        content = bytes(victim.stat().st_size)
        victim.write_bytes(content)
        if kept == "in part":
            os.truncate(victim, len(content) // 2)
            victim.rename(victim.with_suffix(".7.new"))
    result = restored(truth.repository, tmp_path / "db")
    assert (result.findings, dict(result.counts)[FetchMethod.KEPT]) == ((), 0)
    assert dump(tmp_path / "db") == truth.dumps[CUTS[3]]


def test_restoring_another_backup_reuses_shared_files(
    truth: Truth, tmp_path: Path, elsewhere: None
) -> None:
    killed(MOMENTS // 2, "--storage", truth.repository, "--to", tmp_path / "db", "--at", CUTS[2])
    result = restored(truth.repository, tmp_path / "db")
    assert dict(result.counts)[FetchMethod.KEPT] > 0
    assert dump(tmp_path / "db") == truth.dumps[CUTS[3]]


def test_the_rate_limit_applies_to_all_threads_together(
    truth: Truth, tmp_path: Path, elsewhere: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    reads, asked = Reads(monkeypatch), list[int]()
    monkeypatch.setattr(TokenBucket, "take", lambda bucket, nbytes: asked.append(nbytes))
    result = restored(truth.repository, tmp_path / "db", fetching=FetchSettings(rate_limit=200_000))
    assert sum(asked) == reads.total == result.plan.size
    assert max(asked) == 200_000 // 8


@pytest.mark.xdist_group("object-stores")
def test_a_restore_from_a_bucket_can_be_resumed_and_updated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with gcs_server() as endpoint:
        url = url_of("gcs", endpoint, "repo")
        with inline():
            generated_chain("mvcc-short", url, cuts=[0, *CUTS[2:]])
        storage = parse_storage(url)
        first = RestoreRequest(
            BackupChoice(storage, at=CUTS[2]), tmp_path / "db", fetching=FetchSettings(jobs=1)
        )

        def stop(progress: FetchProgress) -> None:
            if progress.files == 3:
                raise KeyboardInterrupt

        with pytest.raises(KeyboardInterrupt):
            restore(first, stop)
        begun = restore(first)
        assert dict(begun.counts)[FetchMethod.KEPT] >= 3
        update = RestoreRequest(BackupChoice(storage), tmp_path / "db", update=True)
        result = restore(update)
        assert dict(result.counts)[FetchMethod.FETCHED] == len(result.plan.files) - len(
            begun.plan.files
        )
        assert restore(update).plan.is_held
        restore(RestoreRequest(BackupChoice(storage), tmp_path / "new"))
    assert dump(tmp_path / "db") == dump(tmp_path / "new")
