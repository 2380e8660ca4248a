"""What verify finds only with the key reaches the commands that run without it."""

from __future__ import annotations

import copy
import hashlib
import json
import shutil

import pytest

from bkctl.repository.backup_dir.report_file import ENCRYPTED_SEAL, encode_report
from bkctl.repository.backupmeta.names import KEY_CHECK_SETTING
from bkctl.repository.catalog import cache
from tests.support.console import bkctl
from tests.support.system.encrypted_site import KEY, EncryptedSite

pytestmark = pytest.mark.usefixtures("one_process")
OTHER_KEY = *KEY[:3], "22" * 16


@pytest.fixture(scope="module")
def intact(tmp_path_factory):
    site = EncryptedSite(tmp_path_factory.mktemp("intact"))
    site.earlier_format("old", 9)
    site.backup("mon", 3, *KEY)
    site.backup("tue", 0.5, *KEY)
    return site


@pytest.fixture(params=["small", "cached"])
def site(intact, tmp_path, request, monkeypatch):
    if request.param == "cached":
        monkeypatch.setattr(cache, "_MIN_METADATA_BYTES", 0)
    own = copy.copy(intact)
    own.repo = shutil.copytree(intact.repo, tmp_path / "repo")
    return own


def rewrite_report(site, name, **fields):
    """Change report.json, and correct its checksums, which needs no key."""
    path = site.repo / name / "report.json"
    own = "format", "min_format", "head_sha256", "sha256"
    document = {k: v for k, v in json.loads(path.read_bytes()).items() if k not in own}
    path.write_bytes(encode_report(document | fields, ENCRYPTED_SEAL))


def forge(site, name, at=40):
    site.alter(name, at=at)
    digest = hashlib.sha256((site.repo / name / "backupmeta").read_bytes())
    rewrite_report(site, name, backupmeta_sha256=digest.hexdigest())


def disown(site, name, how):
    """Remove backup.lock, or make it name another key."""
    if how == "lost":
        (site.repo / name / "backup.lock").unlink()
        return
    claim = json.loads((lock := site.repo / name / "backup.lock").read_bytes())
    claim["settings"][KEY_CHECK_SETTING] = "0" * 16
    lock.write_text(json.dumps(claim | {"sealed": ""}))


def test_a_wrong_hmac_reaches_status_prune_and_copy(site, intact, tmp_path):
    forge(site, "tue")
    assert (site.run("verify").code, site.run("status").code) == (0, 0)
    assert site.run("verify", "--all", *KEY).code == 5
    done = site.run("verify", "tue")
    assert (done.code, "failed a check with the key" in done.stdout) == (5, True)
    assert site.run("status").code == 5
    assert "mon" not in site.pruned("--keep-last", 1)
    assert bkctl("copy", site.repo, tmp_path / "copy").code == 5
    assert {e.parent.name for e in tmp_path.glob("copy/*/backupmeta")} == {"old", "mon"}
    shutil.copytree(intact.repo / "tue", site.repo / "tue", dirs_exist_ok=True)
    assert site.run("status").code == 0


def test_only_a_check_with_the_key_clears_its_finding(site, intact):
    rewrite_report(site, "tue", seconds=1234.0)
    assert site.run("verify", "tue", *KEY).code == 5
    assert (site.run("verify", "tue").code, site.run("status").code) == (5, 5)
    shutil.copy(intact.repo / "tue/report.json", site.repo / "tue")
    site.run("verify", "--all", *OTHER_KEY)
    assert site.run("status").code == 5
    assert site.run("verify", "tue", *KEY).code == 0
    assert site.run("status").code == 0


def test_damage_that_needs_no_key_is_cleared_without_it(site, intact):
    (site.repo / "tue/backupmeta.report").unlink()
    assert site.run("verify", "tue", *KEY).code == 5
    shutil.copy(intact.repo / "tue/backupmeta.report", site.repo / "tue")
    assert (site.run("verify", "tue").code, site.run("status").code) == (0, 0)


@pytest.mark.parametrize("key", [(), KEY])
@pytest.mark.parametrize("name", ["backupmeta", "backupmeta.report"])
def test_corrupt_metadata_that_verify_found_reaches_status(site, intact, name, key):
    data = bytearray((path := site.repo / "tue" / name).read_bytes())
    data[len(data) // 2] ^= 1
    path.unlink()
    path.write_bytes(data)
    assert site.run("verify", "tue", *KEY).code == 5
    assert site.run("status").code != 0
    shutil.copy(intact.repo / "tue" / name, path)
    assert (site.run("verify", "tue", *KEY).code, site.run("status", *key).code) == (0, 0)


def test_a_change_of_an_adopted_backup_is_recorded(site, intact):
    with (site.repo / "old/report.json").open("a") as report:
        report.write("\n")
    assert [site.run("verify", "old", *key).code for key in ((), KEY, ())] == [0, 5, 5]
    shutil.copy(intact.repo / "old/report.json", site.repo / "old")
    assert [site.run("verify", "old", *key).code for key in (KEY, ())] == [0, 0]


@pytest.mark.parametrize("lock", ["lost", "altered"])
def test_an_altered_iv_does_not_pass_as_another_key(site, lock):
    forge(site, "mon", at=10)
    disown(site, "mon", lock)
    assert site.run("verify", "--all", *KEY).code == 5
    assert site.run("verify", "mon").code == 5


@pytest.mark.parametrize(("name", "lock"), [("mon", "lost"), ("tue", "altered")])
def test_an_incredible_claim_of_another_key_does_not_pass(site, name, lock):
    site.backup("wed", 0.2, *KEY)
    forge(site, name, at=10)
    disown(site, name, lock)
    rewrite_report(site, name, sealed=["AAAA"])
    done = site.run("verify", "--all", *KEY)
    assert (done.code, "or the file was altered" in done.stdout + done.stderr) == (2, True)
