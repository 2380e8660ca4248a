"""The tutorial and the rescue guide work as they are typed, on clusters that TiUP deploys.

Only `tiup cluster deploy` is replaced, because the manual has no topology file. The control
machine starts without bkctl, and the hosts get it from there. The tests run in this order.
"""

import os
import re
import shlex
import shutil

import pytest

from tests.integration import workload
from tests.integration.sql import assert_same_rows
from tests.integration.tiup.lab import Deployment, Lab
from tests.integration.tools import rows_in
from tests.support.oracles import ROOT
from tests.support.tutorial import KEY_SCRIPT

pytestmark = pytest.mark.cluster


def blocks(page, heading, language="sh"):
    """Return the lines of each code block in a section."""
    section = re.search(rf"(?ms)^## {heading}\n.*?(?=^## |\Z)", (ROOT / page).read_text())[0]
    found = re.findall(rf"(?ms)^```{language}\n(.*?)^```", section)
    assert found
    return [each.splitlines() for each in found]


def follow(lab, heading):
    lines = [line for block in blocks("docs/tutorial.md", heading) for line in block]
    return "".join(lab.run(line) for line in lines if not line.startswith("tiup cluster deploy"))


def change_rows(cluster):
    with cluster.sql() as sql:
        workload.change_rows(sql)
        return sql.truth()


def assert_saved(tables, before, acknowledged):
    """Assert that the tables have the rows of an earlier time, and the transfers since."""
    workload.assert_has_transfers(tables, acknowledged)
    for name in before.tables.keys() - {"accounts", "ledger"}:
        assert_same_rows(name, tables[name], before.tables[name].rows)


@pytest.fixture(scope="module")
def lab(release, tmp_path_factory):
    release.program("tiup")
    if not (single_file := os.environ.get("BKCTL_CLUSTER_HOST_FILE")):
        pytest.skip("needs the single file: set BKCTL_CLUSTER_HOST_FILE")
    with Lab(tmp_path_factory.mktemp("lab"), release) as lab:
        shutil.copy(single_file, lab.home / "bkctl-tested-x86_64")
        follow(lab, "Install")
        yield lab
        lab.assert_no_panic()


@pytest.fixture(scope="module")
def prod(lab):
    prod = Deployment(lab, "prod", 2, 3, 4)
    workload.prepare(prod)
    return prod


def test_the_tutorial(lab, prod):
    truth = change_rows(prod)
    follow(lab, "Try it on one table")
    assert rows_in(lab.home / "trial-csv") == {"orders": truth.tables["orders"].rows}
    lab.run(KEY_SCRIPT)
    assert "-full: published" in follow(lab, "Take the first backup")
    assert "0 keys differ from the store" in follow(lab, "Verify it")
    change_rows(prod)
    assert "-incr: published" in (listed := follow(lab, "Take an incremental backup"))
    assert "needs the key with the fingerprint" in listed
    truth = change_rows(prod)
    ((path, *jobs),) = blocks("docs/tutorial.md", "Schedule it", "text")
    for job in jobs:
        command = shlex.quote(job.split(maxsplit=5)[-1])
        assert lab.run(f"env -i HOME=$HOME LOGNAME=dba {path} sh -c {command} </dev/null") == ""
    target = Deployment(lab, "test", 1)
    follow(lab, "Restore it into a test cluster")
    with target.sql() as sql:
        sql.assert_restored(truth)
        assert sql.run("SELECT 1 FROM mysql.user WHERE user = 'reader'")
    target.destroy()


def test_the_rescue_after_all_hosts_have_crashed(lab, prod):
    before = change_rows(prod)
    with workload.Transfers(prod) as transfers:
        transfers.kill_cluster()
    for host in prod.hosts:
        lab.script("hosts.sh", "boot", host)
    target = Deployment(lab, "new", 1)
    (doctor,), backup, restore, start, _ = blocks("docs/rescue.md", "The cluster is dead")
    lab.run(doctor, code=None)  # Its advice depends on how far the servers have restarted.
    stop = re.search(r"`(tiup cluster stop .*?)`", (ROOT / "docs/rescue.md").read_text())[1]
    for line in (stop, doctor, *backup, *restore, *start):
        lab.run(line)
    with target.sql() as sql:
        tables = {name: table.rows for name, table in sql.truth().tables.items()}
        assert_saved(tables, before, transfers.acknowledged)
        for name in tables:
            sql.run(f"ADMIN CHECK TABLE shop.{name}")
    target.destroy()


def test_the_doctor_comes_first_if_a_host_is_down(lab, prod):
    prod.start()
    before = change_rows(prod)
    with workload.Transfers(prod) as transfers:
        transfers.kill_cluster(prod.hosts[:1])
    advice = lab.run("bkctl doctor --topology prod --storage ./saved", code=None)
    for start in ("tiup cluster stop", "bkctl backup"):
        lab.run(re.search(rf"(?m)^ *({start} .*)", advice)[1])
    lab.run("bkctl export --storage ./saved --to saved-csv --format csv --filter 'shop.*'")
    assert_saved(rows_in(lab.home / "saved-csv"), before, transfers.acknowledged)
