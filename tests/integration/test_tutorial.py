"""The tutorial's commands, and those that bkctl advises on the first day, work as they are typed.

Only addresses and the repository's path are replaced. The tests run in this order.
"""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.integration import workload
from tests.integration.cluster import Cluster, Settings
from tests.integration.hosts import hosts_of
from tests.integration.tools import assert_exports, br, log_checkpoint, rows_in
from tests.support.oracles import ROOT

pytestmark = pytest.mark.cluster

_SECTIONS = re.findall(r"(?ms)^## (.*?)\n(.*?)(?=^## |\Z)", (ROOT / "docs/tutorial.md").read_text())


class ControlMachine:
    """A user's shell beside the cluster `prod`. It runs the single file if the hosts do."""

    patience = 900
    """The seconds after which a command counts as hung."""

    def __init__(self, cluster, hosts):
        self.cluster, self.home, self.launcher = cluster, hosts.home, []
        self.repository = self.home / "backups"
        (programs := self.home / "bin").mkdir()
        program = Path(sys.executable).with_name("bkctl")
        if single_file := os.environ.get("BKCTL_CLUSTER_HOST_FILE"):
            program = Path(single_file).resolve()
            hosts.program.unlink()  # The first command copies it there.
        (programs / "bkctl").symlink_to(program)
        self.environment = {"HOME": str(self.home), "PATH": f"{programs}:/usr/bin:/bin"}

    def run(self, line, *, code=0, answer=""):
        done = subprocess.run(
            [*self.launcher, "/bin/sh", "-c", line.replace("/srv/backups", str(self.repository))],
            input=answer,
            env=self.environment,
            cwd=self.home,
            capture_output=True,
            text=True,
            timeout=self.patience,
        )
        print(f"$ {line}\n{done.stdout}{done.stderr}")
        assert done.returncode == code
        return done

    def follow(self, heading, target=None):
        """Run the bkctl commands of a section of the tutorial, and return their output."""
        lines = re.findall(
            r"(?m)^(?:[\d*]+ )*(bkctl \w+ (?:latest )?--.*)", dict(_SECTIONS)[heading]
        )
        assert lines
        pd = (target or self.cluster).pd
        runs = [self.run(line.replace("10.0.0.1:2379", pd)) for line in lines]
        return "".join(each.stdout + each.stderr for each in runs)

    def advice(self, line, **values):
        """Return the command that bkctl advises for one of br's, with its placeholders filled."""
        told = self.run(f"bkctl {line}", code=2).stderr
        command = re.search(r"run (bkctl .*?)(?:[.,] |$)", told)[1]
        return re.sub("|".join(values), lambda found: str(values[found[0]]), command)

    def truth_of(self, storage):
        """Return SQL's rows as of a repository's newest backup."""
        reports = (json.loads(each.read_text()) for each in storage.glob("*/report.json"))
        with self.cluster.sql() as sql:
            return sql.truth(max(each["end_ts"] for each in reports))

    def change_rows(self):
        with self.cluster.sql() as sql:
            workload.change_rows(sql)
            return sql.truth()


@pytest.fixture(scope="module")
def user(release, tmp_path_factory):
    release.program("br")
    with Cluster(tmp_path_factory.mktemp("prod"), release, Settings(stores=3)) as cluster:
        workload.prepare(cluster)
        br(cluster, "log", "start", "--task-name", "test", "-s", cluster.home / "log")
        with hosts_of(cluster, names_pd=True) as (hosts, _):
            user = ControlMachine(cluster, hosts)
            (user.home / "bin/br").symlink_to(release.program("br"))
            yield user


def test_the_trial(user):
    user.change_rows()
    user.follow("Try it on one table")
    orders = user.truth_of(user.home / "trial").tables["orders"]
    assert rows_in(user.home / "trial-csv") == {"orders": orders.rows}


def test_the_backups_and_the_restore(user, release, tmp_path):
    assert "-full: published" in user.follow("Take the first backup")
    assert "0 keys differ from the store" in user.follow("Verify it")
    user.change_rows()
    assert "-incr: published" in user.follow("Take an incremental backup")
    user.change_rows()
    assert user.follow("Schedule it") == ""
    truth = user.truth_of(user.repository)
    with Cluster(tmp_path, release, Settings()) as target:
        target.start(tidb=False)
        user.follow("Restore it into a test cluster", target)
        target.start()
        with target.sql() as sql:
            sql.assert_restored(truth)
            assert sql.run("SELECT 1 FROM mysql.user WHERE user = 'reader'")
            sql.run("DROP TABLE shop.accounts")
            values = {"HOST:2379": target.pd, "HOST:4000": target.tidb, "URL": "/srv/backups"}
            user.run(user.advice("restore table -s x", DB="shop", TABLE="accounts", **values))
            sql.assert_restored(truth)


def test_a_point_after_the_oldest_backup_outlives_the_truncation(user, release, tmp_path):
    log, storage = user.cluster.home / "log", user.home / "kept"

    def change_and_log():
        truth = user.change_rows()
        user.cluster.wait_for("the log's checkpoint", lambda: log_checkpoint(log) > truth.ts)
        return truth

    change_and_log()
    user.run(user.advice("backup full -s x", NAME="prod", URL=storage))
    first, later = user.truth_of(storage), change_and_log()
    status = user.run(f"bkctl status --storage {storage} --log {log}").stdout
    user.run(re.search("br log truncate .*", status)[0], answer="y\n")
    assert int((log / "v1_stream_trancate_safepoint.txt").read_text()) == first.ts
    assert_exports(first, "--storage", storage, "--log", log, "--at", first.ts + 1)
    with Cluster(tmp_path, release, Settings()) as target:
        target.start(tidb=False)
        command = user.advice("restore point -s x", TIME=later.ts, **{"HOST:2379": target.pd})
        user.run(command.replace("URL", str(storage), 1).replace("URL", str(log)))
        target.start()
        with target.sql() as sql:
            sql.assert_restored(later)
