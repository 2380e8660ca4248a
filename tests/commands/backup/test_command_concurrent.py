"""Test concurrent commands on one repository: the blocked one exits with 6 and names the other."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
from msgspec import structs

from bkctl.backup.pipeline import take_backup
from bkctl.backup.request import BackupRequest
from bkctl.errors import RepositoryLockedError
from bkctl.repository.backup_dir.directory import list_backups
from bkctl.repository.locking.lock import LockLostError
from bkctl.storage.url import open_storage, parse_storage
from tests.conftest import SampleStore
from tests.storage.clouds import CLOUDS, Endpoints, url_of
from tests.support.console import Outcome, bkctl
from tests.support.repository.lock_holders import dead_here, elsewhere
from tests.support.soak import rounds
from tests.support.take_backup import Quiet, backup, request, whole

pytestmark = [pytest.mark.thorough, pytest.mark.xdist_group("object-stores")]

ROUNDS = rounds(1, 10)


def place_of(kind: str, endpoints: Endpoints, path: Path) -> str:
    return str(path) if kind == "local" else url_of(kind, endpoints[kind], path.name)


def contender(store: SampleStore, url: str, name: str) -> subprocess.Popen[str]:
    command = [
        *(sys.executable, "-m", "tests.commands.contender", "backup", "--db", str(store.path)),
        *("--region-map", str(store.region_map), "--storage", url, "--name", name, "--jobs", "1"),
    ]
    pipe = subprocess.PIPE
    return subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, text=True)


def tell(process: subprocess.Popen[str]) -> None:
    assert process.stdin is not None
    process.stdin.write("go\n")
    process.stdin.flush()


def race(store: SampleStore, url: str, turn: int) -> None:
    """Start two backups at once, and assert that one is refused by the repository lock.

    The backup that gets the lock pauses until the other has exited.
    """
    contenders = [contender(store, url, f"run-{turn}-{i}") for i in range(2)]
    for process in contenders:
        assert process.stdout is not None
        assert process.stdout.readline() == "ready\n"
    for process in contenders:
        tell(process)
    loser = first_to_end(contenders)
    winner = contenders[1 - contenders.index(loser)]
    assert winner.poll() is None
    tell(winner)
    _, told = loser.communicate(timeout=60)
    _, error = winner.communicate(timeout=60)
    assert (winner.returncode, error) == (0, "")
    assert loser.returncode == 6
    assert told.count("\n") == 1
    assert "in use by bkctl backup on host" in told
    assert f"pid {winner.pid}, since 20" in told
    assert "last heartbeat 20" in told


def first_to_end(processes: list[subprocess.Popen[str]]) -> subprocess.Popen[str]:
    for _ in range(3000):
        for process in processes:
            try:
                process.wait(0.01)
            except subprocess.TimeoutExpired:
                continue
            return process
    for process in processes:
        process.kill()
    raise AssertionError("both hold the lock")


@pytest.mark.parametrize("kind", ["local", "gcs"])
def test_the_second_concurrent_backup_fails_and_names_the_first(
    kind: str, endpoints: Endpoints, sample_store: SampleStore, tmp_path: Path
) -> None:
    url = place_of(kind, endpoints, tmp_path / "repository")
    for turn in range(ROUNDS):
        race(sample_store, url, turn)
    with open_storage(parse_storage(url)) as storage:
        entries = list_backups(storage)
        assert [entry.complete for entry in entries] == [True] * ROUNDS
        assert storage.stat("bkctl.lock") is None


@pytest.mark.parametrize("kind", ["local", *CLOUDS])
def test_a_stale_lock_is_replaced_with_a_notice(
    kind: str, endpoints: Endpoints, sample_store: SampleStore, tmp_path: Path
) -> None:
    url = place_of(kind, endpoints, tmp_path / f"repository-{kind}")
    with open_storage(parse_storage(url)) as storage:
        storage.create("bkctl.lock", dead_here().encode())
        run = bkctl(
            "backup",
            "--db",
            sample_store.path,
            "--region-map",
            sample_store.region_map,
            "--storage",
            url,
            "--name",
            "b",
            "--jobs",
            "1",
            "--progress",
            "none",
        )
        assert run.code == 0, run.stderr
        assert "took over the lock of bkctl backup on host" in run.stderr
        assert storage.stat("bkctl.lock") is None


def test_a_backup_that_lost_its_lock_is_not_published(
    sample_store: SampleStore, tmp_path: Path
) -> None:
    repository = tmp_path / "repository"
    theirs = elsewhere().encode()

    def overtake(event: str) -> None:
        if event == "finished":
            store_lock(repository).write_bytes(theirs)

    with pytest.raises(LockLostError, match="taken over by bkctl backup on host other"):
        take_backup(
            request(sample_store.path, repository, end_ts=1 << 60, name="b"), Quiet(overtake)
        )
    assert not (repository / "b" / "backupmeta").exists()
    assert store_lock(repository).read_bytes() == theirs


def store_lock(repository: Path) -> Path:
    (lock,) = (repository / ".bkctl-locks").iterdir()
    return lock


def test_stores_are_backed_up_concurrently_and_block_removal(
    sample_store: SampleStore, tmp_path: Path
) -> None:
    """A second store's backup, a prune and a pin come in the middle of the first one's."""
    repository = tmp_path / "repository"
    at = ("--storage", repository)
    prunes: list[Outcome] = []

    def of(store_id: int, name: str, end_ts: int = 1 << 60) -> BackupRequest:
        asked = request(sample_store.path, repository, end_ts=end_ts, load_regions=whole)
        return structs.replace(asked, name=name, store_id=store_id)

    take_backup(of(1, "first", 1 << 59), Quiet())

    def meanwhile(event: str) -> None:
        if event == "finished":
            assert take_backup(of(2, "other"), Quiet()).status == "ok"
            assert bkctl("pin", "first", *at).code == 0
            prunes.append(bkctl("prune", *at, "--keep-last", 1, "--wait-others", "0s"))
            with pytest.raises(RepositoryLockedError, match=r"store 1's part .* is in use"):
                take_backup(of(1, "too much"), Quiet())

    take_backup(of(1, "own"), Quiet(meanwhile))
    assert (prunes[0].code, "in use by bkctl backup on" in prunes[0].stderr) == (6, True)
    assert bkctl("prune", *at, "--keep-last", 1).code == 0
    left = bkctl("list", *at, "--json").document["backups"]
    assert [each["name"] for each in left] == ["first", "other", "own"]


@pytest.mark.parametrize("name", ["--wait-others", "BKCTL_WAIT_OTHERS"])
def test_an_invalid_wait_duration_is_refused(name) -> None:
    words, env = ([name, "soon"], {}) if name.startswith("-") else ([], {name: "soon"})
    run = bkctl("prune", "--storage", "/nowhere", "--keep-last", 1, *words, env=env)
    assert (run.code, "write 30d, 36h, 90m or 1h30m" in run.stderr) == (2, True)
    assert words or f"from {name}" in run.stderr


def test_reading_commands_take_no_lock(sample_store: SampleStore, tmp_path: Path) -> None:
    repository = tmp_path / "repository"
    backup(sample_store.path, repository, end_ts=1 << 60, name="b")
    (repository / "bkctl.lock").write_bytes(elsewhere().encode())
    at = ("--storage", repository)
    for command in (
        ("list", *at),
        ("show", "b", *at),
        ("verify", *at),
        ("restore", "b", *at, "--to", tmp_path / "restored"),
        ("prune", *at, "--keep-last", 1, "--dry-run"),
    ):
        run = bkctl(*command)
        assert run.code == 0, run.stderr
    assert [b["name"] for b in bkctl("list", *at, "--json").document["backups"]] == ["b"]
    run = bkctl("prune", *at, "--keep-last", 1)
    assert (run.code, "pid 77" in run.stderr) == (6, True)
