"""Test the output and exit codes of `bkctl merge`, and its behavior when killed or interrupted."""

from __future__ import annotations

import json
import os
import random
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
from msgspec.structs import replace

from bkctl.maintain.merge.merge import MergeRequest, MergeResult, plan_merge
from bkctl.repository.backup_dir.report import RangeError
from bkctl.ui.terminal.output import exact
from tests.maintain.merge.chains import END, WEEK, generated_chain
from tests.support.commands.processes import let_run, wait_until_gone
from tests.support.console import bkctl
from tests.support.generated_stores import generated_stores
from tests.support.oracles import read_oracle
from tests.support.plain_readers import decode_report
from tests.support.soak import rounds, some
from tests.support.stored_report import report_fields

FULL = "20230310T164636.878Z-full"


@pytest.fixture(scope="module")
def made_week(tmp_path_factory: pytest.TempPathFactory) -> Path:
    repository = tmp_path_factory.mktemp("week") / "repo"
    generated_chain("mvcc-short", repository)
    return repository


@pytest.fixture
def week(made_week: Path, tmp_path: Path) -> Path:
    """A full backup and six incrementals, b0 to b6."""
    return shutil.copytree(made_week, tmp_path / "repo")


def assert_exact(report: dict[str, object]) -> None:
    line = read_oracle(generated_stores() / "mvcc-short.oracle")[3]
    assert report["status"] == "ok"
    assert (report["total_kvs"], report["total_bytes"]) == (line.kvs, line.bytes)
    assert int(str(report["crc64xor"]), 16) == line.crc64xor


@pytest.mark.thorough
def test_a_merge_reports_the_new_backup(week: Path) -> None:
    done = bkctl("merge", "--storage", week, "--progress", "none")
    assert done.code == 0, done.stderr
    assert f"{FULL}: published" in done.stdout
    assert "b0 → b1 → b2 → b3 → b4 → b5 → b6" in done.stdout
    assert "17,073 keys" in done.stdout
    assert done.stderr == ""
    assert_exact(json.loads((week / FULL / "report.json").read_text()))
    shown = bkctl("show", FULL, "--storage", week)
    assert "merged from b0 → b1" in shown.stdout
    assert bkctl("verify", FULL, "--storage", week, "--level", "deep").code == 0
    again = bkctl("merge", "--storage", week)
    assert again.code == 0
    assert "there is nothing to merge" in again.stdout


def test_json_is_the_report(week: Path) -> None:
    done = bkctl("merge", "--storage", week, "--json", "--name", "m", "--compression", "lz4")
    assert done.code == 0, done.stderr
    assert done.document == exact(report_fields((week / "m" / "report.json").read_text()))
    assert_exact(done.document)
    assert done.document["merged_from"] == [f"b{number}" for number in range(7)]
    assert done.document["codec"] == "lz4"
    nothing = bkctl("merge", "m", "--storage", week, "--json")
    assert (nothing.code, nothing.document["status"]) == (0, "nothing")


def test_a_dry_run_reports_the_planned_backup(week: Path) -> None:
    planned = bkctl("merge", "b2", "--storage", week, "--dry-run", "--json")
    assert planned.code == 0
    assert planned.document["status"] == "planned"
    assert planned.document["merged_from"] == ["b0", "b1", "b2"]
    assert planned.document["end_ts"] == WEEK[3]
    assert (planned.document["ranges"], planned.document["files"]) == (8, 24)
    told = bkctl("merge", "--storage", week, "--dry-run")
    assert f"{FULL}: would be created (dry run)" in told.stdout
    assert len({each.name for each in week.iterdir()} - {".bkctl-cache"}) == 7


@pytest.mark.thorough
def test_a_damaged_chain_ends_with_5_and_names_the_file(week: Path) -> None:
    path = min((week / "b3").glob("*.sst"))
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 1
    path.write_bytes(data)
    told = bkctl("merge", "--storage", week, "--progress", "none")
    assert told.code == 5
    assert told.stdout.count(f"b3/{path.name}: the file's SHA-256 does not match backupmeta") == 1
    assert "nothing is published" in told.stdout
    document = bkctl("merge", "--storage", week, "--name", "other", "--json").document
    assert document["status"] in ("partial", "failed")
    assert all(path.name in error["message"] for error in document["errors"])
    path.unlink()
    planned = bkctl("merge", "--storage", week, "--dry-run", "--json")
    assert planned.code == 5
    assert planned.document["damages"][0]["file"] == f"b3/{path.name}"
    told = bkctl("merge", "--storage", week)
    assert told.code == 5
    assert f"{FULL}: not created, because the backup chain is corrupt" in told.stdout
    assert not (week / FULL / "backupmeta").exists()


def test_ranges_that_fail_for_another_reason_end_with_3(
    week: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(request: MergeRequest, *_: object) -> MergeResult:
        done = plan_merge(request)
        report = decode_report((week / "b0" / "report.json").read_bytes(), "b0")
        error = RangeError(2, b"", b"", "storage", "no space left")
        return replace(done, report=replace(report, status="partial", errors=(error,)))

    monkeypatch.setattr("bkctl.maintain.merge.merge.merge", fail)
    told = bkctl("merge", "--storage", week)
    assert told.code == 3
    assert "no space left" in told.stdout


@pytest.mark.parametrize(
    ("args", "told"),
    [
        (["b9"], "there is no backup"),
        (["b3"], "backup b3 needs the base backup b2, which is missing"),
        (["--name", "b0"], "already exists"),
        (["--name", "a/b"], "contains a path separator"),
        (["--compression", "brotli"], "brotli"),
        (["--sst-max-size", "none"], "--sst-max-size"),
        (["--name", "m", "--resume"], "no such backup was started"),
    ],
)
def test_a_mistake_is_one_line(args: list[str], told: str, week: Path) -> None:
    # What b3 builds on is gone; b4 to b6 do too.
    if args == ["b3"]:
        (week / "b2" / "backupmeta").unlink()
    done = bkctl("merge", *args, "--storage", week, "--progress", "none")
    assert done.code == 2
    assert told in done.stderr
    assert done.stderr.count("\n") == 1 or "Usage" in done.stderr


def test_without_a_repository_it_says_what_is_missing(tmp_path: Path) -> None:
    assert "--storage is missing" in bkctl("merge").stderr
    done = bkctl("merge", "--storage", tmp_path / "nowhere")
    assert done.code in (1, 2)
    assert done.stderr.count("\n") == 1


def start(repository: Path, *args: str) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [
            *(sys.executable, "-m", "bkctl", "merge", "b6", "--storage", str(repository)),
            *("--jobs", "2", "--json", "--progress", "none", *args),
        ],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    )


def listed_as_complete(repository: Path) -> list[str]:
    document = bkctl("list", "--storage", repository, "--json").document
    return [entry["name"] for entry in document["backups"] if entry["state"] == "complete"]


@pytest.fixture(scope="module")
def duration(made_week: Path, tmp_path_factory: pytest.TempPathFactory) -> float:
    """Return the seconds that an uninterrupted merge takes, over which the signals are spread."""
    week = shutil.copytree(made_week, tmp_path_factory.mktemp("duration") / "repo")
    begun = time.monotonic()
    running = start(week)
    _, err = running.communicate()
    assert running.returncode == 0, err
    return time.monotonic() - begun


@pytest.mark.thorough
def test_a_killed_merge_never_looks_complete(week: Path, duration: float) -> None:
    rng = random.Random(5)
    for _ in range(rounds(2, 20)):
        running = start(week, "--name", "m")
        let_run(running, rng.uniform(0.3, 1.0) * duration)
        os.killpg(running.pid, signal.SIGKILL)
        running.communicate()
        wait_until_gone(running.pid)
        if (week / "m" / "backupmeta").exists():
            break
    else:
        # The machine knows that the last one is dead, and takes its work up.
        running = start(week, "--name", "m")
        out, err = running.communicate()
        assert running.returncode == 0, err
        assert json.loads(out)["status"] == "ok"
    assert_exact(json.loads((week / "m" / "report.json").read_text()))
    names = listed_as_complete(week)
    assert set(names) == {*(f"b{number}" for number in range(7)), "m"}
    assert bkctl("verify", *names, "--level", "deep", "--storage", week).code == 0
    assert not list((week / "m").rglob(".bkctl*"))
    # Who is killed while it writes the repository's lock leaves a file beside it, for prune to
    # remove when nobody can be writing it any more.
    for left in week.glob(".bkctl*"):
        os.utime(left, (0, 0))
    assert bkctl("prune", "--keep-last", 50, "--storage", week).code == 0
    assert set(week.rglob(".bkctl*")) - {week / ".bkctl-cache"} == {week / ".bkctl-checks"}
    assert listed_as_complete(week) == names


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("signum", "code"), some((signal.SIGTERM, 143), soak=((signal.SIGINT, 130),))
)
def test_interrupting_cleans_up_and_publishes_nothing(
    signum: signal.Signals, code: int, week: Path, duration: float
) -> None:
    rng = random.Random(int(signum))
    seen = set()
    for turn in range(rounds(2, 8)):
        running = start(week, "--name", f"m{turn}")
        let_run(running, rng.uniform(0.4, 0.9) * duration)
        os.killpg(running.pid, signum)
        _, err = running.communicate(timeout=60)
        wait_until_gone(running.pid)
        assert "Traceback" not in err, err[-1500:]
        if (week / f"m{turn}" / "backupmeta").exists():
            # A signal may come when all is done and the process is only on its way out.
            assert json.loads((week / f"m{turn}" / "report.json").read_text())["status"] == "ok"
        else:
            assert running.returncode != 0
        if running.returncode != -signum:  # before the program was up, or on its way out
            seen.add(running.returncode)
        assert not list(week.rglob(".bkctl-staging"))
    assert seen <= {0, code}
    done = bkctl("merge", "b6", "--storage", week, "--name", "last", "--json")
    assert_exact(done.document)


def test_a_full_backup_at_the_same_end_ts_does_not_conflict(week: Path) -> None:
    store = generated_stores() / "mvcc-short"
    taken = bkctl(
        "backup",
        "--db",
        store,
        "--region-map",
        f"{store}.regions.json",
        "--storage",
        week,
        "--end-ts",
        END,
        "--progress",
        "none",
    )
    assert taken.code == 0
    assert "nothing to merge" in bkctl("merge", "--storage", week).stdout
    refused = bkctl("merge", "b6", "--storage", week)
    assert refused.code == 2
    assert "already exists" in refused.stderr
