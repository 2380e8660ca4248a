"""Test the metrics, hooks and logs of commands other than backup."""

from __future__ import annotations

import json
import shutil
import sys
from pathlib import Path
from typing import Any

import pytest

from bkctl.ui.metrics.metrics_file import read_samples
from examples.make_store import END_TS, MID_TS, make_store
from tests.support.console import Outcome, bkctl, process
from tests.support.take_backup import backup

COMMANDS = {
    "verify": ("--all",),
    "prune": ("--keep-last", 1),
    "merge": ("--jobs", 1, "--progress", "none"),
    "restore": ("--to", "restored", "--progress", "none"),
    "copy": (),
}


@pytest.fixture(scope="module")
def chain(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A repository with a full backup and an incremental one."""
    path = tmp_path_factory.mktemp("chain")
    make_store(path / "store", 20, 7)
    backup(path / "store", path / "repo", end_ts=MID_TS, name="full")
    backup(path / "store", path / "repo", start_ts=MID_TS, end_ts=END_TS, name="incr")
    return path / "repo"


class Place:
    """A copy of the repository `chain`, for commands with hooks and a metrics file."""

    def __init__(self, path: Path, chain: Path) -> None:
        self.path, self.repository = path, path / "repo"
        self.metrics_file = path / "bkctl.prom"
        shutil.copytree(chain, self.repository)

    def run(self, command: str, *arguments: object) -> Outcome:
        for old in self.path.glob("heard.*"):
            old.unlink()
        places: tuple[object, ...] = ("--storage", self.repository)
        if command == "copy":
            places = (self.repository, self.path / "target")
        return bkctl(
            command,
            *places,
            *arguments,
            "--metrics-file",
            self.metrics_file,
            "--on-success",
            self.hook("success"),
            "--on-failure",
            self.hook("failure"),
        )

    def hook(self, which: str) -> str:
        heard = self.path / f"heard.{which}"
        return f'cat >{heard}; echo "$BKCTL_STATUS $BKCTL_EXIT_CODE $BKCTL_BACKUP_NAME" >>{heard}'

    def heard(self) -> tuple[str, dict[str, Any], str]:
        """Return the name of the hook that ran, its JSON input, and its environment variables."""
        (path,) = self.path.glob("heard.*")
        document, _, variables = path.read_text().rstrip("\n").rpartition("\n")
        return path.suffix[1:], json.loads(document), variables

    def value(self, name: str, **labels: str) -> float:
        return read_samples(self.metrics_file)[f"bkctl_{name}", frozenset(labels.items())]


@pytest.fixture
def place(tmp_path: Path, chain: Path, monkeypatch: pytest.MonkeyPatch) -> Place:
    monkeypatch.chdir(tmp_path)
    return Place(tmp_path, chain)


@pytest.mark.thorough
@pytest.mark.parametrize("command", COMMANDS)
def test_success_is_reported_to_metrics_and_hooks(command: str, place: Place) -> None:
    done = place.run(command, *COMMANDS[command], "--json", "--log-format", "json")
    assert done.code == 0, done.stderr
    which, report, variables = place.heard()
    assert (which, report["command"], report["status"]) == ("success", command, "ok")
    assert (report["result"], report["errors"]) == (done.document, [])
    assert variables == f"ok 0 {report['name']}"
    for name in ("last_run_status", "last_success_timestamp_seconds"):
        assert place.value(f"{command}_{name}") > 0
    assert place.value(f"{command}_runs_total", status="ok") == 1
    assert place.value(f"{command}_last_run_files") == report["files"]
    last = json.loads(done.stderr.splitlines()[-1])
    assert (last["event"], last["command"], last["status"]) == ("finished", command, "ok")
    assert last["size"] == report["size"]


def test_corruption_is_reported_and_other_metrics_are_kept(place: Place) -> None:
    assert place.run("prune", "--keep-last", 5).code == 0
    assert place.run("verify").code == 0
    last_success = place.value("verify_last_success_timestamp_seconds")
    damaged = max((place.repository / "incr").glob("*.sst"))
    damaged.write_bytes(damaged.read_bytes()[::-1])
    assert place.run("verify", "incr").code == 5
    which, report, variables = place.heard()
    assert (which, variables) == ("failure", "damaged 5 incr")
    message = f"incr: {damaged.name}: the file's SHA-256 does not match backupmeta"
    assert report["errors"] == [{"kind": "corruption", "message": message}]
    assert place.value("verify_errors_total", error="corruption") == 1
    assert place.value("verify_runs_total", status="ok") == 1
    assert place.value("verify_last_success_timestamp_seconds") == last_success
    assert place.value("prune_runs_total", status="ok") == 1
    text = place.metrics_file.read_text()
    assert text.count("# TYPE bkctl_prune_last_run_status gauge\n") == 1


def test_a_failure_before_the_start_is_reported(place: Place) -> None:
    done = place.run("verify", "nowhere")
    assert done.code == 2
    which, report, variables = place.heard()
    assert (which, report["result"], variables) == ("failure", None, "failed 2 ")
    assert report["errors"][0]["message"] in done.stderr


def test_a_dry_run_triggers_no_hooks_or_metrics(place: Place) -> None:
    assert place.run("copy", "--dry-run").code == 0
    assert not [*place.path.glob("heard.*"), *place.path.glob("*.prom")]


@pytest.mark.thorough
def test_a_configured_hook_does_not_run_recursively(place: Place) -> None:
    (place.path / "bkctl.toml").write_text(
        f'storage = "{place.repository}"\nkeep-last = 5\n'
        f'[prune]\non-success = "echo once >>heard; {sys.executable} -m bkctl prune >>pruned"\n'
    )
    done = process("prune")
    assert done.returncode == 0, done.stderr
    assert (place.path / "heard").read_text() == "once\n"
    assert (place.path / "pruned").read_text()
