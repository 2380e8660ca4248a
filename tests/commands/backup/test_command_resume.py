"""Test that a backup that is repeatedly killed and resumed is exact and repeats no work."""

from __future__ import annotations

import json
import os
import random
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.storage.url import open_storage, parse_storage
from tests.support.commands.processes import END_TS, let_run, wait_until_gone
from tests.support.generated_stores import generated_stores
from tests.support.oracles import read_oracle
from tests.support.soak import rounds, some

pytestmark = pytest.mark.thorough


def start(repository: Path, resume: bool, work: Path) -> subprocess.Popen[str]:
    store = generated_stores() / "mvcc-short"
    return subprocess.Popen(
        [
            *(sys.executable, "-m", "bkctl", "backup"),
            *("--db", str(store), "--region-map", f"{store}.regions.json"),
            *("--storage", str(repository), "--name", "b", "--end-ts", str(END_TS)),
            *("--jobs", "1", "--json", "--progress", "none", "--work-dir", str(work)),
            *("--rate-limit", "2MiB", *(["--resume"] if resume else [])),
        ],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    )


def finished(repository: Path) -> dict[str, int]:
    """Return the modification time of each checkpoint file of the backup `b`, by name."""
    return {
        path.name: path.stat().st_mtime_ns
        for path in (repository / "b" / "checkpoint").glob("*.json")
    }


@pytest.mark.parametrize("seed", some(1, soak=(2, 3, 4)))
def test_kills_and_resumes(seed: int, tmp_path: Path) -> None:
    rng = random.Random(seed)
    line = read_oracle(generated_stores() / "mvcc-short.oracle")[3]
    repository, work = tmp_path / "repo", tmp_path / "work"
    work.mkdir()
    before: dict[str, int] = {}
    for _ in range(rounds(5, soak=10)):
        claim = repository / "b" / "backup.lock"
        process = start(repository, claim.exists(), work)
        while not claim.exists() and process.poll() is None:
            let_run(process, 0.002)  # there is nothing to resume before
        let_run(process, rng.uniform(0.2, 0.6))
        if process.returncode is None:  # else there is nobody left to kill
            os.killpg(process.pid, signal.SIGKILL)
        process.communicate()
        wait_until_gone(process.pid)
        if (repository / "b" / "backupmeta").exists():
            break
        now = finished(repository)
        # What was finished before this run is there still, as it was.
        assert before.items() <= now.items()
        before = now
    if not (repository / "b" / "backupmeta").exists():
        # On a busy machine all may have been killed before they began.
        process = start(repository, (repository / "b" / "backup.lock").exists(), work)
        out, err = process.communicate()
        assert process.returncode == 0, err
        assert json.loads(out)["resumed"] >= len(before)
    report = json.loads((repository / "b" / "report.json").read_text())
    assert (report["total_kvs"], int(report["crc64xor"], 16)) == (line.kvs, line.crc64xor)
    assert report["ranges"]["done"] == report["ranges"]["total"] == 8
    with open_storage(parse_storage(str(repository))) as storage:
        named = {file.name for file in BackupDir(storage, "b").read_meta().files}
    stored = {path.name for path in (repository / "b").glob("*.sst")}
    assert named == stored
    assert len(named) == report["files"] == 8
