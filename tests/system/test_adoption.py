"""Encrypted backups without an HMAC open by name, and `verify --adopt` ends the doubt."""

from __future__ import annotations

import copy
import shutil

import pytest

from tests.support.console import bkctl
from tests.support.system.encrypted_site import KEY, EncryptedSite

pytestmark = pytest.mark.usefixtures("one_process")


@pytest.fixture(scope="module")
def rolled_back(tmp_path_factory):
    """`old` is adopted. An earlier release took `late` and `later` after the upgrade."""
    site = EncryptedSite(tmp_path_factory.mktemp("rolled-back"))
    site.earlier_format("old", 30)
    site.backup("new", 20, *KEY)
    host = copy.copy(site)
    host.repo = site.repo.with_name("host")
    host.earlier_format("late", 10)
    host.earlier_format("later", 9, "--start-ts", site.ts(10))
    for name in "late", "later":
        shutil.move(host.repo / name, site.repo)
    return site


@pytest.fixture
def site(rolled_back, tmp_path):
    own = copy.copy(rolled_back)
    own.repo = shutil.copytree(rolled_back.repo, tmp_path / "repo")
    return own


def adopt(site, *args):
    return site.run("verify", *args, "--adopt", *KEY)


@pytest.mark.thorough
def test_an_unadopted_backup_opens_by_name_and_is_never_called_corrupt(site, tmp_path):
    own_url = "--storage", site.repo / "late", *KEY
    copying = "copy", site.repo, tmp_path / "copy", *KEY
    for done, code in (
        (site.scan("later"), 8),
        (site.restore("later"), 8),
        (bkctl("scan", *own_url), 8),
        (bkctl("verify", *own_url), 8),
        (site.run("verify", "later", *KEY), 8),
        (site.run("verify", "--all", *KEY), 8),
        (site.run("status", *KEY), 9),
        (site.run("list", *KEY), 0),
        (site.run("show", "later", *KEY), 0),
        (site.run("prune", "--keep-last", 4, *KEY), 0),
        (bkctl(*copying), 0),
        (bkctl(*copying), 0),
    ):
        said = (done.stdout + done.stderr).replace(str(tmp_path), "")
        assert done.code == code, said
        assert not any(word in said for word in ("corrupt", "damaged", "bkctl delete")), said
        assert code == 0 or "--adopt" in said
    done = site.restore("--json")
    assert (done.code, done.document["backups"]) == (8, ["new"])
    assert site.backup("next", 5, "--incremental", *KEY).document["base"] == "new"
    assert (site.scan("later").code, site.run("status", *KEY).code) == (8, 0)


def test_adoption_covers_the_chain_and_survives_prune_and_copy_without_the_key(site, tmp_path):
    done = adopt(site, "later")
    assert (done.code, "warning" in done.stderr, done.stdout.count("now adopted")) == (0, False, 2)
    assert bkctl("scan", "--storage", site.repo / "late", *KEY).code == 0
    assert site.run("prune", "--keep-last", 1).code == 0
    assert bkctl("copy", site.repo, tmp_path / "copy").code == 0
    for repo in site.repo, tmp_path / "copy":
        site.repo = repo
        done = site.restore("--json")
        assert (done.code, done.document["backups"]) == (0, ["late", "later"])
        assert (site.run("verify", "--all", *KEY).code, site.run("status", *KEY).code) == (0, 0)
    assert site.backup("next", 5, "--incremental", *KEY).document["base"] == "later"
    shutil.rmtree(site.repo / ".bkctl-checks")
    assert site.scan("later").code == 0


def test_a_record_counts_only_if_the_key_has_sealed_it_for_that_backup(site):
    (own,) = (site.repo / ".bkctl-checks").glob("*.adopted")
    assert adopt(site, "late").code == 0
    (record,) = set(own.parent.glob("*.adopted")) - {own}
    record.write_bytes(own.read_bytes())
    assert site.scan("late").code == 8


@pytest.mark.parametrize("name", ["old", "late"])
def test_an_adopted_backup_whose_data_has_changed_is_refused(site, name):
    assert adopt(site, "late").code == 0
    site.replace_earlier_format(name, 25)
    own_url = bkctl("scan", "--storage", site.repo / name, *KEY)
    assert (site.scan(name).code, own_url.code, adopt(site, name).code) == (5, 5, 5)
    assert site.restore(name, "--overrule", "findings").code == 8
    (site.repo / name).rename(site.repo / "other")
    assert (adopt(site, "other").code, site.scan("other").code) == (0, 0)


def test_a_corrupt_chain_is_not_adopted(site):
    site.flip("late")
    assert adopt(site, "later", "--level", "size").code == 5
    site.flip("late")
    assert site.run("verify", "--all", *KEY).code == 8
    assert (adopt(site, "--all").code, site.scan("later").code) == (0, 0)


def test_adoption_needs_names_the_key_and_the_repository(site, monkeypatch):
    refused = adopt(site), adopt(site, "latest"), adopt(site, "late", "--subset", "1/2")
    refused += (
        site.run("verify", "late", "--adopt"),
        site.run("verify", "late", "--adopt", *KEY[:3], "22" * 16),
    )
    refused += (bkctl("verify", "late", "--adopt", "--storage", site.repo / "late", *KEY),)
    assert [each.code for each in refused] == [2] * 6
    monkeypatch.setenv("BKCTL_ADOPT", "true")
    assert site.run("verify", "late", *KEY).code == 8


def test_an_adopted_backup_that_has_lost_its_report_opens(site):
    truth = site.scan("old").document["pairs"]
    (site.repo / "old/report.json").unlink()
    done = site.scan("old")
    assert (done.code, done.document["pairs"]) == (8, truth)
    assert (site.run("verify", "old", *KEY).code, adopt(site, "old").code) == (8, 0)


def test_a_backup_on_a_disk_that_was_unmounted_on_the_first_night_opens(tmp_path):
    site = EncryptedSite(tmp_path)
    site.earlier_format("old", 30)
    (site.repo / "old").rename(tmp_path / "unmounted")
    (site.repo / "old").symlink_to(tmp_path / "disk")
    site.backup("new", 20, *KEY)
    (tmp_path / "unmounted").rename(tmp_path / "disk")
    assert [site.scan("old").code, adopt(site, "old").code, site.scan("old").code] == [8, 0, 0]


def test_a_merge_of_a_refused_chain_stays_refused(site):
    host = copy.copy(site)
    host.repo = site.repo.with_name("host")
    host.backup("base", 8)
    host.backup("planted", 7, "--incremental")
    for name in "base", "planted":
        shutil.move(host.repo / name, site.repo)
    refused = site.run("merge", "planted", "--wait-others", "1m", *KEY)
    assert (refused.code, KEY[3] in refused.stderr) == (5, False)
    assert "Add your --crypter.key to the following\nbkctl: To continue" in refused.stderr
    line = "merge", "planted", "--name", "merged", "--overrule", "findings", *KEY
    assert site.run(*line).code == 8
    assert (site.scan("merged").code, site.restore("merged").code) == (8, 5)
