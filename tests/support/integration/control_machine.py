"""A machine on which the tutorial's commands run."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

from tests.integration import workload
from tests.support.oracles import ROOT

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
        assert code in (None, done.returncode)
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
