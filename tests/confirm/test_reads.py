"""The workers read the chain for the confirmation, and this machine only if they cannot."""

import json
import os
import subprocess
import sys

import pytest

from tests.support.confirm.nights import QUICK, night
from tests.support.planted_bugs import plant_in_one_change
from tests.support.ssh_hosts import SshHosts
from tests.support.subprocess_runs import beside
from tests.tidb.made import number, row_key

pytestmark = pytest.mark.thorough

ROW = row_key(102, number(1000))
KEY = "--crypter.method", "aes128-ctr", "--crypter.key", "ab" * 16
# So small a chain would be read in the command's process. Each read says where it runs.
TRACED = """
import sys
from bkctl.backup import read_workers
from bkctl.confirm import reader, sample
reader._FIRST_BYTES = sample.PLACES = 0
def traced(owner, name, describe):
    usual = getattr(owner, name)
    def call(self, *given):
        result = usual(self, *given)
        print(describe(self, result), file=sys.stderr)
        return result
    setattr(owner, name, call)
traced(reader.ChainReader, "_read_here", lambda *_: "<here>")
traced(read_workers.WorkerReads, "_handle", lambda self, ended: (
    f"<{type(self._executor).__name__}>" * bool(ended)
))
"""


def places(said):
    names = "here", "LocalExecutor", "TopologyExecutor"
    return {each for each in names if f"<{each}>" in said}


def assert_confirmed(found, said):
    assert (found["changes_share"], found["repaired"], found["reason"]) == (1, 0, ""), said
    assert "warning" not in said


def change_and_collect(shop):
    shop.change()
    shop.collect_garbage()


@pytest.mark.parametrize("options", [(), KEY, ("--part",)])
def test_workers_sum_the_chain_after_gc(shop, options):
    night(shop, *options)
    change_and_collect(shop)
    done = beside(*shop.backup_words(*options), script=f"{QUICK}{TRACED}main()")
    report, said = json.loads(done.stdout), done.stderr
    assert_confirmed(found := report["confirmation"], said)
    assert places(said) == {"LocalExecutor"}
    assert report["repository_bytes_read"] > found["bytes_read"] > 0


@pytest.mark.parametrize("is_collected", [False, True])
@pytest.mark.parametrize("fault", ["put", "delete", "value"])
def test_workers_find_one_wrong_change(shop, tmp_path, fault, is_collected):
    shop.put(ROW, b"old")
    night(shop)
    shop.change()
    shop.put(ROW, None if fault == "delete" else bytes(300))
    if is_collected:
        shop.collect_garbage()
    bug = plant_in_one_change(ROW, tmp_path / "bug", alters=fault == "value")
    words = sys.executable, "-c", f"{QUICK}{TRACED}main()", *map(str, shop.backup_words())
    done = subprocess.run(words, env=os.environ | bug, capture_output=True, text=True, timeout=60)
    assert (done.returncode, "here" in places(done.stderr)) == (0, False), done.stderr
    found = json.loads(done.stdout)["confirmation"]
    assert (found["repaired"], found["changes_share"], shop.is_saved()) == (1, 1, True)


@pytest.mark.parametrize(
    "patch",
    [
        "read_workers.ReadJob = lambda storage, *rest, usual=read_workers.ReadJob: "
        "usual(storage.below('other'), *rest)",
        "read_workers._LEAST_SECONDS, read_workers._SLOWEST_RATE = -1, 1e99\n"
        "read_workers.WorkerReads._handle = lambda *_: []",
    ],
    ids=["other directory", "no answer"],
)
def test_this_process_reads_what_no_worker_can(shop, patch):
    night(shop)
    change_and_collect(shop)
    found, said = night(shop, patch=TRACED + patch)
    assert_confirmed(found, said)
    assert "here" in places(said)


def test_a_corrupt_file_that_a_worker_meets_is_recorded(shop):
    night(shop)
    for path in shop.repository.glob("*/*_default.sst"):
        path.write_bytes(b"!" + path.read_bytes()[1:])
    change_and_collect(shop)
    assert night(shop, patch=TRACED)[0]["repaired"]
    assert shop.run("status").document["status"] == "damaged"


@pytest.mark.parametrize("host", ["healthy", "relayed", "lost"])
def test_hosts_read_the_chain_if_they_can(shop, tmp_path, host):
    loses_host = """
def poll(self, seconds, usual=read_workers.WorkerReads.poll):
    if self._own is None and not self._is_staffed:
        from bkctl.remote.dask.remote import close_agents
        close_agents(self._executor._scheduler, self._executor._readers[0].agents)
    return usual(self, seconds)
read_workers.WorkerReads.poll = poll
"""
    relays = "from bkctl.remote.topology import executor\nexecutor._is_shared = lambda *_: False\n"
    patch = {"healthy": "", "relayed": relays, "lost": loses_host}[host]
    night(shop)
    change_and_collect(shop)
    with SshHosts(tmp_path / "home") as hosts:
        hosts.add([shop.cluster.store_path(1)])
        words = [each for each in shop.backup_words() if not str(each).startswith("--db")]
        env = os.environ | {"HOME": str(hosts.home), "TIUP_HOME": "", "SSH_AUTH_SOCK": ""}
        topology = "--topology", hosts.cluster_dir / "meta.yaml", "--ssh-accept-new"
        done = beside(*words, *topology, env=env, script=f"{QUICK}{TRACED}{patch}main()")
    assert done.returncode == 0, done.stderr
    report = json.loads(done.stdout)
    assert_confirmed(report["confirmation"], done.stderr)
    assert report["repository_bytes_read"] > report["confirmation"]["bytes_read"] > 0
    executor = "TopologyExecutor" if host == "healthy" else "LocalExecutor"
    assert places(done.stderr) == {executor}
