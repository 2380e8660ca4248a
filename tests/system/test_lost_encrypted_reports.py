"""An encrypted chain that has lost a report or a public file is still read and copied."""

from __future__ import annotations

import copy
import shutil

import pytest

from bkctl.repository.backup_dir import report_file
from tests.support.console import bkctl
from tests.support.system.encrypted_site import KEY, EncryptedSite

pytestmark = pytest.mark.usefixtures("one_process")
FULL_REPORT, FILES, PUBLIC_REPORT = "backupmeta.report", "backupmeta.files", "report.json"


@pytest.fixture(scope="module")
def chain(tmp_path_factory):
    site = EncryptedSite(tmp_path_factory.mktemp("chain"))
    site.backup("full", 9, *KEY)
    site.backup("incr", 8, "--incremental", *KEY)
    site.truth = scanned(site, "incr")[1]
    assert site.truth
    return site


@pytest.fixture
def site(chain, tmp_path):
    own = copy.copy(chain)
    own.repo = shutil.copytree(chain.repo, tmp_path / "repo")
    return own


def scanned(site, name, *options):
    done = site.run("scan", name, "--json", "--limit", 0, *options, *KEY)
    return done.code, done.stdout and {e["key"]: e["value"] for e in done.document["pairs"]}


@pytest.mark.parametrize("name", ["full", "incr"])
def test_the_sealed_copy_stands_in_for_a_lost_report(site, name):
    (site.repo / name / FULL_REPORT).unlink()
    assert scanned(site, "incr") == scanned(site, "latest") == (8, site.truth)
    assert site.restore().code == 8
    assert site.run("merge", "incr", "--name", "merged", *KEY).code == 8
    assert scanned(site, "merged") == (0, site.truth)


def test_the_sealed_copy_of_another_backup_is_not_used(site):
    (site.repo / "full" / FULL_REPORT).unlink()
    shutil.copy(site.repo / "incr" / PUBLIC_REPORT, site.repo / "full")
    assert scanned(site, "full", "--skip-damaged") == (5, "")


def test_a_destroyed_report_needs_skip_damaged(site):
    (site.repo / "full" / FULL_REPORT).write_bytes(bytes(100))
    done = site.scan("incr")
    assert (done.code, "--skip-damaged" in done.stderr) == (5, True)
    assert scanned(site, "incr", "--skip-damaged") == (8, site.truth)


def test_key_ranges_that_the_sealed_copy_lacks_need_skip_damaged(site, monkeypatch):
    monkeypatch.setattr(report_file, "MOST_HEAD_ENTRIES", 0)
    site.backup("wide", 7, *KEY)
    truth = scanned(site, "wide")[1]
    (site.repo / "wide" / FULL_REPORT).unlink()
    assert (site.scan("wide").code, scanned(site, "wide", "--skip-damaged")) == (5, (8, truth))


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("lost", "key", "code"),
    [
        ((PUBLIC_REPORT,), KEY, 0),
        ((FILES,), KEY, 0),
        ((PUBLIC_REPORT, FILES, "backup.lock"), KEY, 0),
        ((FULL_REPORT,), KEY, 8),
        ((FULL_REPORT, FILES), KEY, 8),
        ((PUBLIC_REPORT,), (), 0),
        ((FULL_REPORT,), (), 8),
    ],
)
def test_a_chain_that_restores_exactly_is_copied(site, tmp_path, lost, key, code):
    for name in lost:
        (site.repo / "full" / name).unlink()
    copying = "copy", site.repo, tmp_path / "copy", *key
    done = bkctl(*copying)
    assert (done.code, "warning: backup full: " in done.stderr) == (0, True), done.stderr
    site.repo = tmp_path / "copy"
    assert scanned(site, "incr") == (code, site.truth)
    if key and FULL_REPORT not in lost:
        assert (site.run("verify", "--all").code, site.run("verify", "--all", *KEY).code) == (0, 0)
    else:
        assert site.run("verify", "--all", *KEY).code == 5
    assert bkctl(*copying).code == 0


@pytest.mark.parametrize("key", [(), KEY])
def test_a_backup_without_any_report_is_not_copied(site, tmp_path, key):
    for name in FULL_REPORT, PUBLIC_REPORT:
        (site.repo / "full" / name).unlink()
    assert bkctl("copy", site.repo, tmp_path / "copy", *key).code == 5
    assert not list(tmp_path.glob("copy/*/backupmeta"))
