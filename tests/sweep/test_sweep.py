"""Run a seeded part of the sweep. `make sweep` runs all of it."""

import re
import subprocess
import sys

import pytest

from tests.storage.servers import gcs_emulator
from tests.support.oracles import require_tool
from tests.sweep.scenarios import SCENARIOS
from tests.sweep.services import Bucket

pytestmark = pytest.mark.thorough
_SLOW = "three", "encrypted", "titan", "part", "log"


@pytest.mark.parametrize("name", SCENARIOS)
def test_no_fault_does_harm(name, tmp_path):
    require_tool("cc")
    if SCENARIOS[name].service is Bucket:
        gcs_emulator()
    most = "3" if name in _SLOW else "8"
    command = [sys.executable, "-m", "tests.sweep", tmp_path, name, "--most", most]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    assert re.search(r"(?m)^[1-9]\d* faults", done.stdout)


def test_a_backup_ends_if_a_read_of_its_confirmation_hangs(tmp_path):
    require_tool("cc")
    only = "--only", r"^hang read repo/a/.*sst .*hashing_reader", "--most", "1"
    command = [sys.executable, "-m", "tests.sweep", tmp_path, "running", *only]
    done = subprocess.run(command, capture_output=True, text=True)
    assert (done.returncode, "1 faults: {'refused': 1}" in done.stdout) == (0, True), done.stdout
