"""Tests backing up the stores of an offline real TiKV cluster with minimal command lines."""

from __future__ import annotations

import pytest

from tests.docs.blocks import blocks_of
from tests.docs.host import Host
from tests.support.console import bkctl
from tests.support.oracles import ROOT
from tests.support.real_stores import acked_writes, truth
from tests.support.soak import some

pytestmark = pytest.mark.thorough


@pytest.fixture
def stores(unpacked):
    return unpacked("txn-three")


def test_the_parent_directory_of_all_stores_is_enough(stores, tmp_path):
    repository = tmp_path / "last"
    done = bkctl("backup", "--db", stores[0].parent, "--storage", repository)
    assert done.code == 0, done.stderr
    assert "contains 3 stores, which are read as one cluster: tikv1, tikv2, tikv3" in done.stderr
    newest = {key: value for key, value, _ in acked_writes("txn-three")}
    found = bkctl("scan", "--storage", repository, "--limit", 0, "--json").document["pairs"]
    shown = {each["key"]: each["value"] for each in found}
    for key, value in newest.items():
        assert shown[key.hex().upper()] == value.hex().upper()
    status = bkctl("status", "--storage", repository).stdout
    assert ("no write that they had acknowledged" in status, "writes up to" in status) == (
        True,
        False,
    )


@pytest.mark.usefixtures("at_once")
def test_a_pattern_needs_no_quotes(stores, tmp_path):
    done = bkctl("backup", "--db", *stores, "--storage", tmp_path / "last", "--json")
    assert done.code == 0, done.stderr
    assert "minority" not in done.document


@pytest.mark.usefixtures("at_once")
def test_a_single_surviving_store_needs_allow_minority_and_is_flagged(stores, tmp_path):
    asked = ("backup", "--db", stores[2], "--storage", tmp_path / "last")
    assert bkctl(*asked).code == 3
    done = bkctl(*asked, "--allow-minority", "--json")
    assert done.code == 7, done.stderr
    # The store has missed one split.
    assert len(done.document["minority"]) == len(truth("txn-three")["region_ids"]) - 1
    assert done.document["complete_through"] == 0


@pytest.mark.usefixtures("at_once")
def test_locks_fail_the_backup_with_no_resolve_locks(stores, tmp_path):
    asked = ("backup", "--db", stores[0].parent, "--storage", tmp_path / "last")
    assert bkctl(*asked, "--no-resolve-locks").code == 4


@pytest.mark.usefixtures("at_once")
@pytest.mark.parametrize(
    ("page", "section", "published"),
    some(
        ("docs/rescue.md", "The cluster is dead", "last"),
        soak=(
            ("docs/rescue.md", "Save the data", "last"),
            ("docs/rescue.md", "Only one store remains", "rescued"),
        ),
    ),
)
def test_the_documented_commands_back_up_a_real_offline_cluster(
    page, section, published, stores, tmp_path
):
    typed = [block for block in blocks_below(ROOT / page, section) if not block.why_not]
    assert typed
    (tmp_path / "mnt").symlink_to(stores[0].parent)
    with Host(tmp_path) as host:
        for block in typed:
            assert host.run(block.text) == "", f"in the block of line {block.line}"
    (backup,) = tmp_path.rglob(f"{published}/*/backupmeta")
    assert backup.stat().st_size


def blocks_below(page, heading):
    before, _, text = page.read_text().partition(f"\n## {heading}\n")
    first = before.count("\n") + 2
    last = first + text.partition("\n## ")[0].count("\n")
    return [block for block in blocks_of(page) if first <= block.line <= last]
