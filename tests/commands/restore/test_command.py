"""Test the output and exit codes of `bkctl restore`."""

from __future__ import annotations

import io
import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from bkctl.maintain.fetch.progress import FetchProgress
from bkctl.ui.progress.transfer import TransferLine
from examples.make_store import END_TS, MID_TS
from tests.support.console import bkctl
from tests.support.stored_report import sealed


@pytest.fixture
def repository(own_chain: Path) -> Path:
    return own_chain


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("arguments", "chain", "end_ts"),
    [
        ((), ["full", "incr"], END_TS),
        (("latest",), ["full", "incr"], END_TS),
        (("full",), ["full"], MID_TS),
        (("--name", "incr"), ["full", "incr"], END_TS),
        (("--at", MID_TS), ["full"], MID_TS),
        (("--at", END_TS - 1), ["full"], MID_TS),
        (("--at", "now"), ["full", "incr"], END_TS),
    ],
)
def test_the_backup_can_be_selected_in_several_ways(
    arguments: tuple[object, ...], chain: list[str], end_ts: int, repository: Path, tmp_path: Path
) -> None:
    outcome = bkctl(
        "restore", *arguments, "--storage", repository, "--to", tmp_path / "db", "--json"
    )
    assert outcome.code == 0, outcome.stderr
    document = outcome.document
    assert (document["backups"], document["end_ts"]) == (chain, end_ts)
    assert (document["status"], document["to"]) == ("ok", str(tmp_path / "db"))
    assert sum(document["how"].values()) == document["files"] > 0
    assert (tmp_path / "db" / "CURRENT").exists()


def test_text_output_shows_the_chain_and_the_time(repository: Path, tmp_path: Path) -> None:
    outcome = bkctl("restore", "--storage", repository, "--to", tmp_path / "db")
    assert outcome.code == 0
    assert "db: restored" in outcome.stdout
    assert "full → incr" in outcome.stdout
    assert f"{END_TS} (2026-01-01T02:00:00.000Z)" in outcome.stdout


def test_possibly_missing_writes_cause_a_warning(repository: Path, tmp_path: Path) -> None:
    path = repository / "full" / "report.json"
    document = json.loads(path.read_text())
    for through, told in (
        (0, "may be missing keys or writes"),
        (MID_TS - 1, "up to the recovery point"),
    ):
        covered = [each | {"through": through} for each in document["covered"]]
        path.write_text(sealed(document | {"complete_through": through, "covered": covered}))
        assert told in bkctl("show", "full", "--storage", repository).stdout
        listed = bkctl("list", "--storage", repository, "--json").document["backups"]
        assert [each["complete_through"] for each in listed if each["name"] == "full"] == [through]
        done = bkctl("restore", "full", "--storage", repository, "--to", tmp_path / f"db{through}")
        assert ("full may be missing writes" in done.stderr) == (not through)
        assert done.code == (0 if through else 8)


def test_a_dry_run_changes_nothing(repository: Path, tmp_path: Path) -> None:
    before = sorted(tmp_path.iterdir())
    arguments = ["restore", "--storage", repository, "--to", tmp_path / "a" / "db", "--dry-run"]
    told = bkctl(*arguments)
    assert (told.code, "would be created" in told.stdout) == (0, True)
    document = bkctl(*arguments, "--json").document
    assert (document["status"], document["backups"]) == ("planned", ["full", "incr"])
    assert document["size"] > 0
    assert sorted(tmp_path.iterdir()) == before


def test_damage_is_exit_5_and_listed(repository: Path, tmp_path: Path) -> None:
    victim = min((repository / "full").glob("*.sst"))
    victim.unlink()
    arguments = ["restore", "--storage", repository, "--to", tmp_path / "db"]
    outcome = bkctl(*arguments)
    assert outcome.code == 5
    assert f"full/{victim.name}: is missing" in outcome.stdout
    outcome = bkctl(*arguments, "--json")
    assert outcome.code == 5
    assert outcome.document["status"] == "damaged"
    assert outcome.document["damages"] == [
        {"file": f"full/{victim.name}", "offset": None, "what": "is missing"}
    ]
    assert bkctl(*arguments, "--dry-run").code == 5
    assert not (tmp_path / "db").exists()


def test_skipping_a_corrupt_newer_backup_exits_with_8(repository: Path, tmp_path: Path) -> None:
    (repository / "incr" / "backupmeta").write_bytes(b"\xff")
    outcome = bkctl("restore", "latest", "--storage", repository, "--to", tmp_path / "db")
    assert outcome.code == 8
    assert "warning: backup incr is corrupt" in outcome.stderr
    assert f"as of   {MID_TS}" in outcome.stdout


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("arguments", "told"),
    [
        (("latest", "--at", "5"), "cannot be used together"),
        (("--name", "a", "b"), "cannot be used together"),
        (("nope",), "no backup 'nope'"),
        (("--at", "5"), "no backup ends at 5"),
        (("--start-key", "62", "--end-key", "61"), "--end-key"),
        (("--jobs", "0"), "--jobs"),
    ],
)
def test_mistakes_are_exit_2(
    arguments: tuple[str, ...], told: str, repository: Path, tmp_path: Path
) -> None:
    outcome = bkctl("restore", *arguments, "--storage", repository, "--to", tmp_path / "db")
    assert (outcome.code, outcome.stdout) == (2, "")
    assert told in outcome.stderr
    assert not (tmp_path / "db").exists()


def test_a_target_that_is_not_empty_is_exit_2(repository: Path, tmp_path: Path) -> None:
    (tmp_path / "db").mkdir()
    (tmp_path / "db" / "mine").touch()
    outcome = bkctl("restore", "--storage", repository, "--to", tmp_path / "db")
    assert outcome.code == 2
    assert "not an empty directory" in outcome.stderr


@pytest.mark.thorough
def test_a_missing_option_is_named(repository: Path) -> None:
    assert "--to is missing" in bkctl("restore", "--storage", repository).stderr
    assert "--storage is missing" in bkctl("restore", "--to", "x").stderr


_STOP_AT_FIRST_FILE = """
import os, signal, sys
from bkctl.maintain.fetch import download as restore_files
fetch = restore_files.FileFetcher.fetch
def stop(self, planned):
    done = fetch(self, planned)
    os.kill(os.getpid(), int(os.environ["SIGNAL"]))
    return done
restore_files.FileFetcher.fetch = stop
from bkctl.__main__ import main
main()
"""


@pytest.mark.thorough
@pytest.mark.parametrize("signum", [signal.SIGINT, signal.SIGTERM, signal.SIGKILL])
def test_a_restore_that_is_stopped_leaves_no_target(
    signum: signal.Signals, repository: Path, tmp_path: Path
) -> None:
    command = [sys.executable, "-c", _STOP_AT_FIRST_FILE, "restore", "--storage", str(repository)]
    done = subprocess.run(
        [*command, "--to", str(tmp_path / "db")],
        env={**os.environ, "SIGNAL": str(int(signum))},
        capture_output=True,
        text=True,
    )
    assert not (tmp_path / "db").exists()
    if signum is signal.SIGKILL:
        assert done.returncode == -signum
    else:
        assert done.returncode == 128 + signum
        assert "Traceback" not in done.stderr
        assert not list(tmp_path.glob("db*"))


@pytest.fixture
def stopped(repository: Path, tmp_path: Path) -> Path:
    """Return the temporary directory of a killed restore to `db [1]`, a name with glob syntax."""
    done = subprocess.run(
        [
            *(sys.executable, "-c", _STOP_AT_FIRST_FILE, "restore", "--storage", str(repository)),
            *("--to", str(tmp_path / "there" / "db [1]")),
        ],
        env={**os.environ, "SIGNAL": str(int(signal.SIGKILL))},
    )
    assert done.returncode == -signal.SIGKILL
    (left,) = (tmp_path / "there").iterdir()
    assert left.name.startswith("db [1].bkctl-tmp-")
    assert list((left / "files").iterdir())
    return left


def test_the_next_restore_removes_leftovers_of_a_killed_one(
    stopped: Path, repository: Path, tmp_path: Path
) -> None:
    there = stopped.parent
    other = ["restore", "--storage", repository, "--to", there / "db"]
    assert bkctl(*other).code == 0
    assert stopped.exists()
    # Links in it lead nowhere.
    victim = tmp_path / "victim"
    victim.mkdir()
    (victim / "file").write_bytes(b"precious")
    (stopped / "link").symlink_to(victim)
    (stopped / "files" / "link").symlink_to(victim)
    outcome = bkctl("restore", "--storage", repository, "--to", there / "db [1]")
    assert outcome.code == 0, outcome.stderr
    assert {path.name for path in there.iterdir()} == {"db", "db [1]"}
    assert (victim / "file").read_bytes() == b"precious"


def test_symlinks_named_like_leftovers_are_not_followed(
    stopped: Path, repository: Path, tmp_path: Path
) -> None:
    there = tmp_path / "elsewhere"
    there.mkdir()
    for name in ("db.bkctl-tmp-abcdefgh", ".db.bkctl-tmp-abcdefgh"):
        (there / name).symlink_to(stopped)
        os.utime(there / name, (0, 0), follow_symlinks=False)
    os.utime(stopped, (0, 0))
    before = sorted(stopped.rglob("*"))
    assert bkctl("restore", "--storage", repository, "--to", there / "db").code == 0
    assert sorted(stopped.rglob("*")) == before


_ANOTHER_BESIDE_IT = """
import os, subprocess, sys
from bkctl.maintain.fetch import download as restore_files
fetch = restore_files.FileFetcher.fetch
def beside(self, planned):
    restore_files.FileFetcher.fetch = fetch
    done = subprocess.run(
        [sys.executable, "-m", "bkctl", "restore", "full", *sys.argv[2:]], capture_output=True
    )
    if done.returncode:
        sys.exit(99)
    subprocess.run(["rm", "-r", sys.argv[-1]], check=True)
    return fetch(self, planned)
restore_files.FileFetcher.fetch = beside
from bkctl.__main__ import main
main()
"""


@pytest.mark.thorough
def test_a_running_restore_keeps_its_temporary_files(repository: Path, tmp_path: Path) -> None:
    done = subprocess.run(
        [
            *(sys.executable, "-c", _ANOTHER_BESIDE_IT, "restore"),
            *("--storage", str(repository), "--jobs", "1", "--to", str(tmp_path / "there" / "db")),
        ],
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stderr
    assert os.listdir(tmp_path / "there") == ["db"]


class _Clock:
    """A fake clock that advances only when the test sets `now`."""

    def __init__(self) -> None:
        self.now = 0.0

    def __call__(self) -> float:
        return self.now


def test_progress_is_a_line_every_ten_seconds_where_there_is_no_terminal() -> None:
    stream, clock = io.StringIO(), _Clock()
    line = TransferLine("auto", stream, clock=clock)
    for now in (1.0, 10.0, 11.0, 20.0):
        clock.now = now
        line.show(FetchProgress(int(now), 40, int(now) << 20, 40 << 20))
    line.close()
    first, second = stream.getvalue().splitlines()
    assert first == "10/40 files, 10.0 MiB of 40.0 MiB, 1.0 MiB/s, 30s left"
    assert second.startswith("20/40 files")


def test_progress_is_one_line_on_a_terminal_and_nothing_if_not_wanted() -> None:
    clock = _Clock()
    shown, silent = io.StringIO(), io.StringIO()
    live, none = TransferLine("rich", shown, clock=clock), TransferLine("none", silent, clock=clock)
    for line in (live, none):
        line.show(FetchProgress(1, 2, 0, 0))
        line.close()
    assert shown.getvalue().startswith("\r\x1b[K1/2 files")
    assert shown.getvalue().endswith("\r\x1b[K")
    assert silent.getvalue() == ""


def test_a_cluster_is_restored_into_only_by_a_pd_on_the_command_line(tmp_path: Path) -> None:
    given = {"BKCTL_PD": "127.0.0.1:1"}
    refused = bkctl("restore", "--storage", tmp_path, env=given)
    assert (refused.code, "--to is missing" in refused.stderr) == (2, True)
    for option in ("--verify", "--into-nonempty"):
        refused = bkctl("restore", "--storage", tmp_path, "--to", tmp_path / "new", option)
        assert (refused.code, "specify --pd" in refused.stderr) == (2, True)


def test_preparations_and_tiny_tables_do_not_inflate_the_estimate():
    stream, clock = io.StringIO(), _Clock()
    line = TransferLine("auto", stream, clock=clock)
    for clock.now, size in ((30, 1), (40, 2), (50, 20 << 20)):
        line.show(FetchProgress(1, 40, size, 40 << 20))
    assert stream.getvalue().count("left") == 1
    assert stream.getvalue().endswith(" 20s left\n")
