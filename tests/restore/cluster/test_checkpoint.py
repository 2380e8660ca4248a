"""Tests the checkpoint of a restore: its places, its lock, its size and its earlier format."""

from __future__ import annotations

import os
import random
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from pathlib import Path

import pytest
from msgspec.structs import replace

from bkctl.clients.ingest.importing import Importer
from bkctl.errors import ClusterError, StorageError, UsageError
from bkctl.maintain.fetch.download import FetchSettings
from bkctl.repository.locking import lock
from bkctl.repository.locking.owner import this_process
from bkctl.repository.read.chain_reader import BackupChoice
from bkctl.restore.cluster.checkpoint import Checkpoint, CheckpointSubject, Numbers, open_checkpoint
from bkctl.restore.cluster.request import ClusterRequest
from bkctl.restore.cluster.run import restore_into_cluster
from bkctl.restore.plan import RestoreRequest
from bkctl.storage.local import LocalStorage
from bkctl.storage.url import open_storage, parse_storage
from tests.restore.into_cluster import Archive, restore
from tests.storage.clouds import Endpoints, url_of
from tests.support.fake_cluster.cluster import Cluster

pytestmark = pytest.mark.usefixtures("at_once")

NAME = "restore-0123456789abcdef"


def opened(
    place: object, warn: Callable[[str], None] = print, *, resumes: bool = True
) -> AbstractContextManager[Checkpoint[Numbers]]:
    spec = None if place is None else parse_storage(str(place))
    about = NAME[-16:], CheckpointSubject(1, "a backup"), Numbers, warn
    return open_checkpoint(spec, *about, resumes=resumes, is_optional=not (place or resumes))


def test_numbers_equal_a_set() -> None:
    draw, numbers, model = random.Random(1), Numbers(), set[int]()
    for number in draw.choices(range(40), k=150):
        numbers.add(number)
        model.add(number)
        assert {each for each in range(-1, 42) if each in numbers} == model
        first, last = sorted(draw.sample(range(42), 2))
        within = [each for own in numbers.within(first, last) for each in range(*own)]
        assert within == sorted(each for each in model if first <= each < last)
        assert numbers.bounds == sorted(set(numbers.bounds))


@pytest.mark.xdist_group("object-stores")
def test_many_files_need_a_small_object_and_few_writes(
    endpoints: Endpoints, monkeypatch: pytest.MonkeyPatch
) -> None:
    url, saves, save = url_of("gcs", endpoints["gcs"], "checkpoints"), [], Checkpoint.save
    monkeypatch.setattr(Checkpoint, "save", lambda own: saves.append(save(own)))
    with opened(url) as checkpoint:
        checkpoint.begin(files := Numbers())
        for number in range(20_000):
            with checkpoint.changing():
                files.add(number ^ 5)
    assert len(saves) < 20
    with open_storage(parse_storage(url)) as storage, opened(url) as checkpoint:
        assert len(storage.read(NAME)) < 200
        assert checkpoint.state == Numbers([0, 20_000])
        checkpoint.finish()


def test_only_a_dead_machines_restore_is_taken_over(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    lock_file = tmp_path / f"{NAME}.lock"
    with opened(tmp_path) as first:
        first.begin(Numbers([0, 3]))
        with pytest.raises(UsageError, match="is in use by bkctl restore"), opened(tmp_path):
            pass
        other = replace(this_process("restore", 0), host="other", boot_id="other")
        lock_file.write_bytes(other.encode())
        with pytest.raises(lock.LockLostError):
            first.begin(Numbers([0, 9]))
    with pytest.raises(UsageError, match=r"on host other.*120 s after"), opened(tmp_path):
        pass
    os.utime(lock_file, (0, 0))
    monkeypatch.setattr(lock, "Timing", partial(lock.Timing, dead_after=0))
    with opened(tmp_path) as second:
        assert second.state == Numbers([0, 3])


@pytest.mark.parametrize(
    ("is_default", "changes"),
    [
        (False, {"boot_id": "before the reboot"}),
        (False, {"host": "container", "pid_namespace": "pid:[1]"}),
        (True, {"host": "pod", "boot_id": "another node"}),
    ],
)
def test_a_killed_restore_is_taken_over_at_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_default: bool, changes: dict[str, str]
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    folder, holder = tmp_path / "bkctl", replace(this_process("restore", 0), **changes)
    place = None if is_default else folder
    with opened(place) as first:
        first.begin(Numbers([0, 3]))
        (folder / f"{NAME}.lock").write_bytes(holder.encode())
        with pytest.raises(UsageError, match="is in use"), opened(place):
            pass
    with opened(place) as second:
        assert second.state == Numbers([0, 3])
    assert [each.name for each in folder.iterdir()] == [NAME]


def test_a_full_disk_does_not_end_a_restore_that_needs_no_checkpoint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*arguments: object) -> None:
        raise StorageError("no space left")

    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(LocalStorage, "write", fail)
    warnings: list[str] = []
    with opened(None, warnings.append, resumes=False) as checkpoint:
        checkpoint.begin(Numbers())
        checkpoint.save()
        checkpoint.finish()
    assert ["no space left" in each for each in warnings] == [True]
    with pytest.raises(StorageError), opened(tmp_path, resumes=False) as checkpoint:
        checkpoint.begin(Numbers())


def test_a_changed_checkpoint_is_never_resumed(tmp_path: Path) -> None:
    with opened(tmp_path) as checkpoint:
        checkpoint.begin(Numbers([0, 3]))
    path = tmp_path / NAME
    path.write_bytes(path.read_bytes().replace(b"0,3", b"0,7"))
    with pytest.raises(UsageError, match="it is corrupt"), opened(tmp_path):
        pass
    with opened(tmp_path, resumes=False) as checkpoint:
        assert checkpoint.state is None


def test_a_checkpoint_of_bkctl_0_10_is_not_resumed(tmp_path: Path) -> None:
    (tmp_path / NAME).write_text(f"begun\n0 {'0' * 64}\n")
    with pytest.raises(UsageError, match=r"another release.* start again"), opened(tmp_path):
        pass
    with opened(tmp_path, resumes=False) as checkpoint:
        assert checkpoint.state is None


@pytest.mark.thorough
def test_a_stopped_store_gets_every_file_when_another_machine_resumes(
    archive: Archive, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    what, warnings = (
        RestoreRequest(
            BackupChoice(parse_storage(str(archive.repository))),
            Path(),
            fetching=FetchSettings(jobs=1),
        ),
        [],
    )
    place, put, calls = tmp_path / "shared", Importer.put, iter(range(1000))

    def stop_and_put(*arguments) -> None:
        if next(calls) == 2:
            cluster.stop_store(2)
            cluster.state.stores[2].state_name = "Disconnected"
        put(*arguments)

    monkeypatch.setattr("bkctl.clients.ingest.importing._MODE_TRY_SECONDS", 0.01)
    monkeypatch.setattr(Importer, "put", stop_and_put)
    with Cluster(tmp_path, stores=3) as cluster:
        request = ClusterRequest(
            what, cluster.pd_address, checkpoint_storage=parse_storage(str(place)), deadline=0.2
        )
        with pytest.raises(ClusterError, match="store 2"):
            restore_into_cluster(request, warnings.append)
        assert "is Disconnected, and a Region takes" in warnings[-2]
        assert "with --resume" in warnings[-1]
        cluster.start_store(2)
        refused = restore(archive, cluster, tmp_path, "--resume")
        assert (refused.code, "--checkpoint-storage" in refused.stderr) == (2, True)
        options = ("--resume", "--checkpoint-storage", place, "--json")
        done = restore(archive, cluster, tmp_path, *options)
        assert (done.code, done.document["files_taken_up"]) == (0, 4)  # two pairs
        assert cluster.contents() == archive.contents[1]
        assert not cluster.findings
