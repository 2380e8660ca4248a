"""Test that other users of the machine choose neither what bkctl runs nor what it writes."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.console import bkctl, process

OTHER = 54321
as_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files to another user")


@pytest.fixture(autouse=True)
def _in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@as_root
@pytest.mark.parametrize(
    ("owner", "group", "mode", "sudo", "is_used"),
    [
        (0, 0, 0o664, "", True),
        (OTHER, OTHER, 0o664, str(OTHER), True),
        (0, OTHER, 0o644, "", True),
        (OTHER, OTHER, 0o644, "", False),
        (0, OTHER, 0o664, "", False),
        (0, 0, 0o666, "", False),
    ],
)
def test_found_configuration_must_be_the_users_own(owner, group, mode, sudo, is_used):
    (file := Path("bkctl.toml")).write_text("log-file = 'log'")
    os.chown(file, owner, group)
    file.chmod(mode)
    done = bkctl("tso", 1, env={"SUDO_UID": sudo})
    assert Path("log").exists() == (done.code == 0) == is_used
    assert is_used or "--config bkctl.toml" in done.stderr
    assert [bkctl("tso", 1, "--config", each).code for each in (file, os.devnull)] == [0, 0]


@as_root
def test_foreign_file_does_not_stand_in_for_a_cluster():
    Path("prod").touch()
    os.chown("prod", OTHER, OTHER)
    assert "belongs to another user" in bkctl("ranges", "--topology", "prod").stderr
    assert "another user" not in bkctl("ranges", "--topology", "./prod").stderr


@as_root
@pytest.mark.usefixtures("one_process")
@pytest.mark.parametrize(
    "command",
    [
        "status --storage repo --metrics-file to-file",
        "status --storage repo --metrics-file to-folder/file",
        "list --storage repo --log-file to-file",
        "list --storage repo --html to-file",
        "restore latest --storage repo --to to-folder/new",
        "copy repo to-folder/new",
    ],
)
def test_foreign_link_leads_only_to_its_owners_files(sample_store, command):
    assert bkctl("backup", "--db", sample_store.path, "--storage", "repo").code == 0
    os.mkdir("private")
    for link, target in (("to-file", "private/file"), ("to-folder", "private")):
        os.symlink(target, link)
        os.lchown(link, OTHER, OTHER)
    refused = bkctl(*command.split())
    assert (refused.code != 0, os.listdir("private")) == (True, [])
    assert "link of another user" in refused.stderr
    os.chown("private", OTHER, OTHER)
    assert bkctl(*command.split()).code == 0
    assert os.listdir("private")


def test_log_file_can_be_a_standard_stream():
    assert "nonsense" in process("tso", "nonsense", "--log-file", "/dev/stdout").stdout


def test_subprocesses_import_nothing_from_the_working_directory():
    for module in ("multiprocessing", "bkctl", "runpy", "signal"):
        Path(f"{module}.py").write_text("open('imported', 'w')")
    os.mkdir("bin")
    Path("bin/program.py").write_text(
        "from bkctl.process.processes import start_shielded\n"
        "if __name__ == '__main__':\n"
        "    start_shielded(print, ('started',), 'child', may_fork=False).join()"
    )
    assert subprocess.check_output([sys.executable, "bin/program.py"]) == b"started\n"
    assert not Path("imported").exists()
