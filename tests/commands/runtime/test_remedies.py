"""Test the general remedies of errors that end a command."""

from __future__ import annotations

from pathlib import Path

import pytest

from bkctl.commands.runtime import remedies
from bkctl.errors import (
    BkctlError,
    ClusterError,
    CorruptionError,
    DamagedBackupError,
    UsageError,
    WorkerDiedError,
)
from tests.support.console import bkctl

BAD = CorruptionError("000012.sst: bad block")
DOCTOR = "To see what can be saved, run: bkctl doctor"


@pytest.mark.parametrize(
    ("error", "command", "options", "remedy"),
    [
        (BAD, "backup", "db storage", f"{DOCTOR} --db given"),
        (BAD, "export", "db", f"{DOCTOR} --db given"),
        (BAD, "export", "storage", remedies.CORRUPT_BACKUP),
        (BAD, "ranges", "topology ssh_user", f"{DOCTOR} --topology given --ssh-user given"),
        (BAD, "regions", "more wal_dir master_key", f"{DOCTOR} --db given --wal-dir given"),
        (BAD, "copy", "", remedies.CORRUPT_BACKUP),
        (BAD, "restore", "storage log_url", remedies.CORRUPT_LOG),
        (BAD, "verify", "storage against", f"{DOCTOR} --db given"),
        (BAD, "doctor", "db", remedies.CORRUPT_DATA),
        (DamagedBackupError("no file"), "backup", "db storage", remedies.CORRUPT_BACKUP),
        (WorkerDiedError("killed"), "restore", "storage", remedies.LOST_WORKER),
        (ClusterError("no leader"), "undo", "", remedies.CLUSTER_FAILURE),
    ],
)
def test_the_class_and_the_input_select_the_remedy(
    error: BkctlError, command: str, options: str, remedy: str
) -> None:
    params = dict.fromkeys(options.split(), "given")
    lines = [str(error), remedy] if DOCTOR in remedy else [f"{error}. {remedy}"]
    assert remedies.with_remedy(error, command, params) == lines


@pytest.mark.parametrize(
    "error",
    [
        CorruptionError("CURRENT is missing", remedy="use --skip-damaged"),
        CorruptionError("the MANIFEST is lost", remedy="to rebuild it, use --recovery rebuild"),
        ClusterError("cannot disable TTL", remedy="Do not start TiDB yet; repeat the command"),
        UsageError("--jobs must be positive"),
    ],
)
def test_a_specific_remedy_gets_no_second_one(error: BkctlError) -> None:
    assert remedies.with_remedy(error, "restore", {"skip_damaged": False}) == [str(error)]


def test_a_command_is_not_advised_an_option_that_it_lacks(tmp_path: Path) -> None:
    (tmp_path / "CURRENT").write_text("nonsense\n")
    done = bkctl("regions", "--db", tmp_path)
    assert done.code == 1
    assert "--skip-damaged" not in done.stderr
    assert done.stderr.endswith(f"\nbkctl: {DOCTOR} --db {tmp_path}\n")


def test_a_command_that_has_the_advised_option_adds_only_the_doctor(tmp_path: Path) -> None:
    (tmp_path / "CURRENT").write_text("nonsense\n")
    done = bkctl("backup", "--db", tmp_path, "--storage", "noop://")
    assert done.code == 1
    _, again, doctor = done.stderr.splitlines()
    assert {"--skip-damaged", str(tmp_path), "noop://"} < set(again.split())
    assert doctor == f"bkctl: {DOCTOR} --db {tmp_path}"
