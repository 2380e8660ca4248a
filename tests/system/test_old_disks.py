"""Every way of reading stores leaves out the disks from before an unsafe recovery."""

import json
import re
import shlex
import shutil
from pathlib import Path

import pytest

from bkctl.codec.proto import metapb_pb2
from tests.support.console import bkctl
from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.placement import PlacementService
from tests.support.recovered_disks import region, write_disk
from tests.support.source.running_stores import write_raft_logs
from tests.support.ssh_hosts import SshHosts
from tests.support.subprocess_runs import beside

CURRENT, OLD = {b"a": b"new", b"x": b"new"}, {b"a": b"old", b"x": b"old", b"y": b"lost"}
QUICK = "--jobs", 1, "--priority", "normal"


@pytest.fixture(autouse=True)
def _here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def _recovered(tmp_path):
    """Store 1 has survived, and had missed a split."""
    write_disk(tmp_path, 1, [region(10, 5, 9, [1], learners=[2, 3])], CURRENT)
    halves = region(40, 6, 5, [1, 2, 3], end=b"m"), region(10, 6, 5, [1, 2, 3], start=b"m")
    for store_id in (2, 3):
        write_disk(tmp_path, store_id, halves, OLD)


@pytest.fixture
def _rivals(tmp_path):
    """Store 1 had missed its removal when tikv-ctl made it the only voter."""
    write_disk(tmp_path, 1, [region(10, 5, 5, [1])], CURRENT)
    for store_id in (2, 3):
        write_disk(tmp_path, store_id, [region(10, 5, 11, [2, 3, 4])], OLD, index=30)


def saved(storage="repo"):
    listed = json.loads(bkctl("scan", "--storage", storage, "--json").stdout)["pairs"]
    return {bytes.fromhex(each["key"]): bytes.fromhex(each["value"]) for each in listed}


def left_out(done):
    return sorted(set(map(int, re.findall(r"store (\d+) \([^)]*\) is not read", done.stderr))))


@pytest.mark.thorough
@pytest.mark.usefixtures("_recovered", "one_process")
@pytest.mark.parametrize("how", ["", "--skip-damaged", "--compare-replicas", "--allow-minority"])
def test_a_backup_of_all_disks_is_that_of_the_survivor(how):
    done = bkctl("backup", "--db", "tikv*", "--storage", "repo", *how.split(), *QUICK)
    assert (done.code, saved()) == (0, CURRENT)
    assert left_out(done) == [2, 3]
    assert "was not read" not in done.stderr
    assert "store 1" not in bkctl("prune", "--storage", "repo", "--keep-last", 1).stdout


@pytest.mark.usefixtures("one_process")
@pytest.mark.parametrize("voters", [[1, 2, 4], [1, 2, 4, 5, 6]])
def test_an_old_disk_that_still_has_a_voter_is_not_asked_for(tmp_path, voters):
    kept = region(10, 6, 5, voters, start=b"m")
    write_disk(tmp_path, 1, [region(40, 6, 9, [1], learners=[2, 3], end=b"m"), kept], CURRENT)
    write_disk(tmp_path, 2, [region(40, 6, 5, [1, 2, 3], end=b"m"), kept], OLD)
    for store_id in {4, 5}.intersection(voters):
        write_disk(tmp_path, store_id, [kept], {b"x": b"new"})
    done = bkctl("backup", "--db", "tikv*", "--storage", "repo", *QUICK)
    assert (done.code, saved(), left_out(done)) == (0, CURRENT, [2])
    asked_for = set(re.findall(r"stores? ([\d, ]+) (?:was|were) not read", done.stderr))
    assert asked_for == ({"6"} if 6 in voters else set())


@pytest.mark.usefixtures("_recovered", "one_process")
def test_old_disks_alone_stay_readable():
    assert bkctl("backup", "--db", "tikv[23]", "--storage", "repo", *QUICK).code == 0
    assert saved() == OLD


@pytest.mark.usefixtures("_recovered", "one_process")
def test_regions_shows_the_current_history():
    done = bkctl("regions", "--db", "tikv*", "--raft", "--json")
    assert [each["conf_ver"] for each in json.loads(done.stdout)["regions"]] == [9]


@pytest.mark.thorough
@pytest.mark.usefixtures("_recovered", "one_process")
@pytest.mark.parametrize(
    "lost", [None, "tikv1/raft-engine", "tikv1/db/MANIFEST-*", "tikv2/db/CURRENT"]
)
def test_the_doctor_keeps_the_survivor_however_damaged(lost):
    for each in Path().glob(lost or "none"):
        shutil.rmtree(each) if each.is_dir() else each.unlink()
    report = json.loads(bkctl("doctor", "--db", "tikv*", "--json", *QUICK).stdout)
    assert [each["state"] == "outdated" for each in report["stores"]] == [False, True, True]
    assert report["remove_store"] is None
    assert (report["status"] == "ok") is ("tikv1" not in (lost or ""))
    assert [each["used"] for each in report["stores"]] == [True, False, False]
    assert bkctl(*report["arguments"]).code == report["expected_exit_code"]


@pytest.mark.usefixtures("_recovered", "one_process")
def test_the_doctor_tells_of_the_recovery_and_how_to_read_the_old_disks():
    done = bkctl("doctor", "--db", "tikv*", *QUICK)
    assert done.code == 0
    assert "There was an unsafe recovery" in done.stdout
    (command,) = re.findall(r"(?m)^  bkctl (doctor .*)", done.stdout)
    report = json.loads(bkctl(*shlex.split(command), "--json").stdout)
    assert bkctl(*report["arguments"]).code == 0
    assert saved("rescued") == OLD


@pytest.mark.thorough
@pytest.mark.usefixtures("_rivals", "one_process")
@pytest.mark.parametrize("how", ["backup", "backup --skip-damaged", "doctor"])
def test_rival_histories_are_refused_with_a_command_for_each(how):
    done = bkctl(*how.split(), "--db", "tikv*", "--storage", "repo", *QUICK)
    assert done.code == 2
    assert not list(Path().glob("repo/*/backupmeta"))
    commands = re.findall(r"^bkctl: For the .*, run: bkctl (.*)", done.stderr, re.MULTILINE)
    for command, pairs in zip(commands, (CURRENT, OLD), strict=True):
        shutil.rmtree("repo", ignore_errors=True)
        assert bkctl(*shlex.split(command)).code == 0
        assert how == "doctor" or saved() == pairs


@pytest.mark.usefixtures("_recovered", "one_process")
def test_parts_leave_out_the_old_disks():
    def part(store_id):
        same = "--name", "night", "--end-ts", "2026-01-01T00:00:00Z"
        return bkctl("backup", "--part", "--db", f"tikv{store_id}", "--storage", "repo", *same)

    part(2)
    assert part(1).code == 0
    late = part(3)
    assert (late.code, left_out(late)) == (2, [3])
    assert bkctl("seal", "night", "--storage", "repo").code == 0
    assert saved() == CURRENT


@pytest.mark.usefixtures("_recovered")
@pytest.mark.thorough
def test_a_topology_leaves_out_the_old_disks(tmp_path):
    with SshHosts(tmp_path) as hosts:
        hosts.add([tmp_path / f"tikv{n}" for n in (1, 2, 3)])
        topology = (
            "--topology",
            hosts.cluster_dir,
            "--ssh-accept-new",
            "--remote-bkctl",
            hosts.program,
        )
        done = beside("backup", *topology, "--storage", tmp_path / "repo", *QUICK, seconds=300)
        assert (done.returncode, left_out(done), saved()) == (0, [2, 3], CURRENT), done.stderr
        done = beside("doctor", *topology, "--json", *QUICK, seconds=300)
        words = shlex.split(json.loads(done.stdout)["outdated_command"])[1:]
        report = json.loads(beside(*words, seconds=300).stdout)
        assert [each["store_id"] for each in report["stores"]] == [2, 3]


@pytest.mark.thorough
@pytest.mark.parametrize("is_tombstone", [False, True])
def test_a_store_that_pd_has_removed_is_not_read(tmp_path, monkeypatch, is_tombstone):
    listed = PlacementService.GetAllStores

    def with_tombstone(self, request, context):
        answer = listed(self, request, context)
        if is_tombstone and not request.exclude_tombstone_stores:
            answer.stores.add(id=4, state=metapb_pb2.Tombstone)
        return answer

    monkeypatch.setattr(PlacementService, "GetAllStores", with_tombstone)
    old = write_disk(tmp_path, 4, [region(200, 7, 11, [4], start=b"m")], {b"x": b"old"})
    with Cluster(tmp_path, bounds=[b"m"], has_raft=True) as cluster:
        for key, value in CURRENT.items():
            cluster.commit(key, cluster.now(), cluster.now(), value)
        write_raft_logs(cluster)
        running = [word for n in (1, 2, 3) for word in ("--db", cluster.store_path(n))]
        backup = "backup", "--db", old, "--pd", cluster.pd_address, *QUICK
        for how in ("--confirm=none", "--skip-damaged"):
            done = beside(*backup, *running, "--storage", tmp_path / how, how)
            assert (done.returncode, left_out(done), saved(tmp_path / how)) == (0, [4], CURRENT)
        if is_tombstone:
            done = beside(*backup, "--storage", tmp_path / "alone")
            assert done.returncode == 2
            assert "without --pd" in done.stderr
