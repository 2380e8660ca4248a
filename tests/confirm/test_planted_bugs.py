"""A backup with a planted bug is repaired or reported, and the next night restores exactly."""

import json
import os

import pytest

from tests.support.console import process
from tests.support.planted_bugs import BUGS, OF_INCREMENTAL_BACKUPS, plant
from tests.support.subprocess_runs import beside

pytestmark = pytest.mark.thorough


@pytest.mark.parametrize("bug", BUGS)
def test_a_planted_bug_is_not_silent(shop, tmp_path, bug):
    with_bug = os.environ | plant(bug, tmp_path / "bug")
    if bug in OF_INCREMENTAL_BACKUPS:
        assert process(*shop.backup_words(), env=with_bug).returncode == 0
        shop.change()
    done = process(*shop.backup_words(), env=with_bug)
    found = json.loads(done.stdout)["confirmation"]
    assert found["difference"] or found["repaired"], done.stderr
    is_right = shop.is_saved() and bug != "index key"  # Only a restore refuses such a file.
    assert done.returncode == shop.run("status").code == (0 if is_right else 5), done.stderr
    shop.change()
    after = beside(*shop.backup_words())
    report = json.loads(after.stdout)
    assert (after.returncode, shop.run("status").code, shop.is_saved()) == (0, 0, True)
    assert (report["confirmation"]["repaired"], bool(report["base"])) == (0, not done.returncode)
    assert shop.run("verify", "--level", "deep", "--jobs", 1).code == 0
