"""Test how a backup's result is reported to metrics, hooks and the JSON log."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Any

import pytest

from bkctl.codec.memcomparable import encode
from bkctl.regions.region import Peer, Region, RegionEpoch
from bkctl.repository.locking.lock import repository_lock
from bkctl.storage.url import open_storage, parse_storage
from bkctl.ui.metrics.metrics_file import Samples, read_samples
from examples.tikv_store import TikvStore
from tests.support.console import NO_HOME, Outcome, bkctl, process, write_map
from tests.support.soak import some

pytestmark = pytest.mark.thorough

END = 100


class Night:
    """A small store and a repository, for backups with hooks and a metrics file."""

    def __init__(self, base: Path) -> None:
        self.base, self.repository = base, base / "repo"
        self.metrics_file = base / "bkctl.prom"
        self.store = TikvStore(base / "store")
        for key in (b"a", b"b"):
            self.store.must_prewrite_put(key, key * 3, key, 10)
            self.store.must_commit(key, 10, 20)
        self.store.set_regions([(1, b"", b"m", 1), (2, b"m", b"", 1)])

    def command(self, *arguments: object) -> list[str]:
        self.store.close()
        options = {
            "--db": self.store.path,
            "--region-map": "store",
            "--storage": self.repository,
            "--end-ts": END,
            "--metrics-file": self.metrics_file,
            "--on-success": self.hook("success"),
            "--on-failure": self.hook("failure"),
        }
        given = [str(argument) for argument in arguments]
        chosen = [str(word) for pair in options.items() if pair[0] not in given for word in pair]
        return ["backup", *chosen, *given]

    def run(self, *arguments: object, env: dict[str, str] | None = None) -> Outcome:
        for old in self.base.glob("heard.*"):
            old.unlink()
        return bkctl(*self.command(*arguments), env=env)

    def hook(self, which: str) -> str:
        heard = self.base / f"heard.{which}"
        return f'cat >{heard}; echo "$BKCTL_STATUS $BKCTL_EXIT_CODE $BKCTL_BACKUP_NAME" >>{heard}'

    def heard(self) -> tuple[str, dict[str, Any], str]:
        """Return the name of the hook that ran, its JSON input, and its environment variables."""
        (path,) = self.base.glob("heard.*")
        document, _, variables = path.read_text().rstrip("\n").rpartition("\n")
        return path.suffix[1:], json.loads(document), variables

    def samples(self) -> Samples:
        return read_samples(self.metrics_file)

    def value(self, name: str, **labels: str) -> float:
        return self.samples()[f"bkctl_backup_{name}", frozenset(labels.items())]

    def events(self, text: str) -> list[dict[str, Any]]:
        return [json.loads(line) for line in text.splitlines()]


@pytest.fixture
def night(tmp_path: Path) -> Night:
    return Night(tmp_path)


def test_success_is_reported_to_metrics_and_hooks(night: Night) -> None:
    done = night.run("--name", "first", "--json")
    assert done.code == 0, done.stderr
    assert night.heard() == ("success", json.loads(done.stdout), "ok 0 first")
    assert night.value("last_run_status") == 1
    assert night.value("last_success_end_ts") == END
    assert night.value("scan_kv_count", cf="write") == 2
    assert night.value("range_duration_seconds_count", type="scan") == 2
    assert night.value("range_size_bytes_count", cf="write") == 1
    assert night.value("storage_requests_total", operation="save_file") == 1
    assert night.value("storage_requests_total", operation="create") >= 1
    assert night.value("thread_pool_size") >= 1
    assert night.metrics_file.stat().st_mode & 0o777 == 0o644


def test_a_failed_backup_keeps_the_last_success_metric(night: Night) -> None:
    assert night.run("--name", "monday", "--end-ts", 50).code == 0
    last_success = {k: v for k, v in night.samples().items() if "last_success" in k[0]}
    night.store = TikvStore(night.store.path)
    night.store.must_prewrite_put(b"a", b"new", b"a", 60)
    tuesday = night.run("--name", "tuesday", "--json")
    assert tuesday.code == 4
    report = json.loads(tuesday.stdout)
    assert night.heard() == ("failure", report, "partial 4 tuesday")
    assert report["errors"][0]["kind"] == "key_is_locked"
    assert {k: v for k, v in night.samples().items() if "last_success" in k[0]} == last_success
    assert night.value("last_run_status") == 0
    assert night.value("last_run_exit_code") == 4
    assert night.value("last_run_end_ts") == END
    assert night.value("error_counter", error="key_is_locked") == 1
    assert night.value("runs_total", status="partial") == 1
    assert night.value("runs_total", status="ok") == 1


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (["--region-map", "missing.json"], "missing.json"),
        (["--storage", "ftp://x"], "ftp"),
        (["--start-ts", 5000], "--start-ts 5000"),
        (["--db", "/nonexistent"], "/nonexistent"),
        (["--sst-max-size", "huge"], "--sst-max-size"),
        (["--cf", "write"], "--cf"),
    ],
)
def test_invalid_options_are_reported(night: Night, arguments: list[object], words: str) -> None:
    done = night.run("--name", "b", *arguments)
    which, report, variables = night.heard()
    assert (done.code, which, variables) == (2, "failure", "failed 2 b")
    assert report["status"] == "failed"
    assert words in report["errors"][0]["message"]
    assert report["errors"][0]["message"] in done.stderr
    assert night.value("last_run_exit_code") == 2
    assert night.value("error_counter", error="other") == 1


def test_a_missing_option_is_reported(night: Night) -> None:
    done = bkctl("backup", "--on-failure", night.hook("failure"))
    assert done.code == 2
    assert "--db is missing" in night.heard()[1]["errors"][0]["message"]


def alone() -> dict[str, str]:
    outside = {k: v for k, v in os.environ.items() if not k.startswith("BKCTL_")}
    return outside | {"HOME": NO_HOME, "XDG_CONFIG_HOME": NO_HOME}


def test_a_locked_repository_is_reported(night: Night) -> None:
    with open_storage(parse_storage(str(night.repository))) as storage:
        storage.write("folder/x", b"")
        with repository_lock(storage, "backup"):
            done = night.run("--name", "b")
    assert done.code == 6
    which, report, variables = night.heard()
    assert (which, variables) == ("failure", "failed 6 b")
    assert "lock" in report["errors"][0]["message"]
    assert night.value("last_run_exit_code") == 6


@contextmanager
def waiting(
    *program: str, night: Night, given: tuple[object, ...] = ()
) -> Iterator[tuple[subprocess.Popen[str], IO[str]]]:
    """Start a backup that blocks on its Region map; yield the process and the map's pipe."""
    theirs, ours = os.pipe()
    command = night.command("--name", "b", "--region-map", f"/dev/fd/{theirs}", *given)
    running = subprocess.Popen(
        [*program, *command],
        stderr=subprocess.PIPE,
        text=True,
        env=alone(),
        pass_fds=(theirs,),
    )
    os.close(theirs)
    with open(ours, "w") as region_map:
        # More than a pipe holds: this is over once it is being read.
        region_map.write(" " * (1 << 18))
        region_map.flush()
        yield running, region_map


@pytest.mark.parametrize(
    ("signum", "code"), some((signal.SIGTERM, 143), soak=((signal.SIGINT, 130),))
)
def test_a_signal_is_reported_as_a_failure(signum: signal.Signals, code: int, night: Night) -> None:
    # The region map comes when the signal has come.
    with waiting(sys.executable, "-m", "bkctl", night=night) as (running, region_map):
        running.send_signal(signum)
        region_map.write(bkctl("regions", "--db", night.store.path).stdout)
    _, err = running.communicate(timeout=60)
    assert running.returncode == code, err
    which, report, variables = night.heard()
    assert (which, variables) == ("failure", f"cancelled {code} b")
    assert report["status"] == "cancelled"
    assert night.value("last_run_exit_code") == code


def test_a_background_job_ignores_ctrl_c(night: Night) -> None:
    # What a shell does to "bkctl ... &" in a script.
    ignoring = ("sh", "-c", "trap '' INT; exec \"$@\"", "sh", sys.executable, "-m", "bkctl")
    with waiting(*ignoring, night=night) as (running, region_map):
        running.send_signal(signal.SIGINT)
        region_map.write(bkctl("regions", "--db", night.store.path).stdout)
    _, err = running.communicate(timeout=60)
    assert running.returncode == 0, err
    assert night.heard()[0] == "success"


def test_hooks_run_after_the_repository_is_unlocked(night: Night) -> None:
    prune = f"{sys.executable} -m bkctl prune --storage {night.repository} --keep-last 1"
    assert night.run("--name", "a", "--end-ts", 50).code == 0
    # What a hook says goes to where the process has its stderr.
    done = process(*night.command("--name", "b", "--on-success", prune))
    assert (done.returncode, "warning" in done.stderr) == (0, False), done.stderr
    assert "removed: 1 backup" in done.stderr
    assert [path.parent.name for path in night.repository.glob("*/backupmeta")] == ["b"]


def test_a_hook_that_fails_changes_nothing(night: Night) -> None:
    done = process(*night.command("--name", "b", "--on-success", "echo no; exit 9"))
    assert done.returncode == 0
    assert done.stderr.splitlines()[-2:] == [
        "no",
        "bkctl: warning: --on-success: the command failed with exit code 9; check it, and run it "
        "by hand",
    ]


def test_an_unwritable_metrics_file_fails_before_the_backup(night: Night) -> None:
    path = night.base / "missing" / "bkctl.prom"
    done = night.run("--name", "b", "--metrics-file", path)
    assert done.code == 2
    line = f"--metrics-file {path}: cannot be written (No such file or directory)"
    line += "; specify a file in an existing, writable directory"
    assert done.stderr == f"bkctl: {line}\n"
    assert not night.repository.exists()
    which, report, variables = night.heard()
    assert (which, variables) == ("failure", "failed 2 b")
    assert report["errors"][0]["message"] == line


def test_a_late_metrics_failure_leaves_the_backup_published(night: Night) -> None:
    folder = night.base / "textfile"
    folder.mkdir()
    # Its region map comes when the metrics' place has been looked at.
    program = (sys.executable, "-m", "bkctl")
    given = ("--metrics-file", folder / "bkctl.prom")
    with waiting(*program, night=night, given=given) as (running, region_map):
        folder.rmdir()
        region_map.write(bkctl("regions", "--db", night.store.path).stdout)
    _, err = running.communicate(timeout=60)
    assert running.returncode == 0, err
    assert (night.repository / "b" / "backupmeta").exists()
    assert err.splitlines()[-1] == (
        f"bkctl: warning: --metrics-file {folder / 'bkctl.prom'}: "
        "cannot be written (No such file or directory); check that its directory exists and is "
        "writable"
    )
    assert night.heard()[0] == "success"


def test_a_corrupt_metrics_file_is_replaced(night: Night) -> None:
    night.metrics_file.write_text("bkctl_backup_last_success_end_ts {\n")
    done = night.run("--name", "b")
    assert done.code == 0
    assert f"bkctl: warning: --metrics-file {night.metrics_file}: the file is not in" in done.stderr
    assert night.value("last_run_status") == 1


def test_the_json_log_has_one_line_per_event(night: Night) -> None:
    night.metrics_file.write_text("{")
    done = night.run("--name", "b", "--log-format", "json", "--json", "--on-success", "exit 1")
    events = night.events(done.stderr)
    assert [event["event"] for event in events] == [
        *("starting", "running", "range_done", "range_done", "progress", "published"),
        *("metrics_file", "hook"),
    ]
    assert all(event["time"].endswith("Z") and event["message"] for event in events)
    report = json.loads(done.stdout)
    published = events[5]
    assert published["level"] == "info"
    for name in ("name", "status", "end_ts", "files", "size", "crc64xor", "seconds", "ranges"):
        assert published[name] == report[name]
    assert sum(event["kvs"] for event in events[2:4]) == report["total_kvs"] == 2
    assert {event["region_id"] for event in events[2:4]} == {1, 2}


def test_a_failing_backup_logs_only_json(night: Night) -> None:
    night.store.must_prewrite_put(b"a", b"new", b"a", 60)
    done = night.run("--name", "b", "--progress", "none", env={"BKCTL_LOG_FORMAT": "json"})
    events = night.events(done.stderr)
    assert done.code == 4
    kinds = [(event["event"], event["level"]) for event in events]
    assert kinds[:2] == [("starting", "info"), ("running", "info")]
    assert sorted(kinds[2:4]) == [("range_done", "info"), ("range_unfinished", "info")]
    assert kinds[4:] == [
        ("range_failed", "warning"),
        ("range_error", "error"),
        ("not_published", "error"),
    ]
    assert {(each["kind"], each["region_id"]) for each in events[4:6]} == {("key_is_locked", 1)}


@pytest.mark.parametrize(
    "display", ["--progress=plain", "--progress=rich", "--log-format=json", "--warnings-only"]
)
def test_a_retried_lock_is_neither_a_failure_nor_a_warning(
    night: Night, display: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def commit(*_: object) -> None:
        with TikvStore(night.store.path) as store:
            store.must_commit(b"a", 60, 70)

    night.store.must_prewrite_put(b"a", b"new", b"a", 60)
    monkeypatch.setattr("bkctl.source.locks.pause_for", commit)
    done = night.run("--wait-locks", "1m", display)
    assert done.code == 0, done.stderr
    assert not re.search(r"failed:|[1-9] failed|range_failed|warning", done.stderr)
    assert "is unfinished: key_is_locked" in done.stderr or done.stdout + done.stderr == ""
    assert night.samples()["bkctl_backup_last_run_warnings", frozenset()] == 0


def test_skipped_regions_are_logged_with_the_reason(night: Night) -> None:
    here, there = Peer(1, 1), Peer(2, 2)
    regions = [
        Region(1, b"", encode(b"m"), RegionEpoch(1, 1), (here,), here),
        Region(2, encode(b"m"), b"", RegionEpoch(1, 1), (there,), there),
    ]
    region_map = write_map(night.base / "regions.json", *regions)
    done = night.run(
        "--name",
        "b",
        "--region-map",
        region_map,
        "--store-id",
        1,
        "--allow-gaps",
        "--log-format",
        "json",
    )
    (skipped,) = [e for e in night.events(done.stderr) if e["event"] == "range_skipped"]
    assert skipped["region_id"] == 2
    assert (
        skipped["reason"]
        in json.loads((night.repository / "b/report.json").read_text())["skipped"][0].values()
    )


@pytest.mark.parametrize(
    "arguments",
    [
        ["backup", "--region-map", "x"],
        ["backup", "--nonsense"],
        ["list", "--storage", "/nonexistent/x", "extra"],
        ["verify", "--storage", "/nonexistent/x"],
        ["tso", "nonsense"],
        ["restore", "--storage", "/nonexistent/x", "--to", "y", "--jobs", "0"],
    ],
)
def test_a_fatal_error_is_one_json_line(arguments: list[str]) -> None:
    done = bkctl(*arguments, "--log-format", "json")
    (line,) = done.stderr.splitlines()
    event = json.loads(line)
    assert (event["event"], event["level"]) == ("error", "error")
    assert event["exit_code"] == done.code != 0
    assert event["message"]
    assert done.stdout == ""


def test_log_format_can_be_set_in_the_configuration_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "bkctl.toml").write_text('log-format = "json"\n')
    assert json.loads(bkctl("list").stderr)["message"].startswith("--storage is missing")
