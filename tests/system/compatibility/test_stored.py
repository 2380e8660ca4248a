"""Tests that backups of earlier releases are valid, readable and usable as base backups.

Each NAME.tar.zst here was created by the release at commit NAME, with its own `bkctl backup` and
`bkctl merge`, from the sample stores of `python -m tests.system.compatibility.make BKCTL NAME`.
"""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from bkctl.tidb.tablecodec import table_prefix
from tests.restore.rows import rows_of
from tests.support.console import bkctl
from tests.system.compatibility.make import CIPHER, ENDS
from tests.system.compatibility.stored import RELEASES, Stored, scanned
from tests.tidb.made import number, row_key

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("at_once")]

NIGHTLY = "--incremental", "--warnings-only"


@pytest.fixture(scope="module", params=RELEASES)
def stored(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Stored:
    """Return the test data that an earlier release wrote, which tests must not change."""
    return Stored(request.param, tmp_path_factory.mktemp(request.param))


@pytest.fixture
def chain(stored: Stored, tmp_path: Path) -> Path:
    """A full backup and two incrementals, for a test to change."""
    return shutil.copytree(stored.folder / "chain", tmp_path / "chain")


def test_a_chain_can_be_listed_shown_verified_and_read(stored: Stored) -> None:
    chain = stored.folder / "chain"
    listed = bkctl("list", "--storage", chain, "--json").document["backups"]
    found = [(each["name"], each["state"], each["base"], each["orphan"]) for each in listed]
    assert found == [
        ("first", "complete", None, False),
        ("second", "complete", "first", False),
        ("third", "complete", "second", False),
    ]
    shown = bkctl("show", "latest", "--storage", chain)
    assert (shown.code, "first → second → third" in shown.stdout) == (0, True), shown.stdout
    deep = bkctl("verify", "--all", "--level", "deep", "--storage", chain, "--warnings-only")
    assert (deep.code, deep.stderr) == (0, "")
    for end in ENDS[:3]:
        assert scanned(chain, end) == stored.pairs(end)


def test_get_finds_existing_keys_but_not_deleted_ones(stored: Stored) -> None:
    first, third = stored.pairs("first"), stored.pairs("third")
    long = max(third, key=lambda key: len(third[key]))
    gone = min(first.keys() - third.keys())
    got = bkctl("get", long, "--storage", stored.folder / "chain", "--json")
    assert (got.code, got.document["value"]) == (0, third[long])
    assert bkctl("get", gone, "--storage", stored.folder / "chain").code == 1


def test_a_table_is_scanned_by_its_name(stored: Stored) -> None:
    chain, pairs = stored.folder / "chain", stored.pairs("third")
    first, behind = (table_prefix(table).hex().upper() for table in (101, 102))
    rows = {key: value for key, value in pairs.items() if first <= key < behind}
    found = scanned(chain, "third", "--start-key", "test.a")
    assert rows
    assert found == rows
    one = bkctl("scan", "--storage", chain, "--start-key", "Test.A_r3", "--limit", 1, "--json")
    assert one.document["pairs"][0]["key"] == row_key(101, number(3)).hex().upper()


def test_a_chain_is_restored(stored: Stored, tmp_path: Path) -> None:
    target = tmp_path / "restored"
    done = bkctl("restore", "--storage", stored.folder / "chain", "--to", target)
    assert done.code == 0, done.stderr
    rows = {key.hex().upper(): value.hex().upper() for key, value in rows_of(target).items()}
    assert rows == stored.pairs("third")


def test_a_chain_can_be_extended_and_merged(stored: Stored, chain: Path) -> None:
    done = stored.backup(chain, "last", "last", *NIGHTLY, "--resolve-locks")
    assert (done.code, done.stderr, done.document["base"]) == (0, "", "third")
    assert done.document["ranges"]["done"] == done.document["ranges"]["total"]
    assert scanned(chain, "last") == stored.pairs("last")
    verified = bkctl("verify", "last", "--level", "deep", "--storage", chain)
    assert verified.code == 0, verified.stdout + verified.stderr
    merged = bkctl("merge", "--name", "merged", "--storage", chain, "--json", "--jobs", 1)
    assert merged.code == 0, merged.stderr
    assert merged.document["merged_from"] == list(ENDS)
    assert scanned(chain, "merged") == stored.pairs("last")


def test_a_chain_is_copied_and_kept_by_prune(stored: Stored, tmp_path: Path) -> None:
    chain, copied = stored.folder / "chain", tmp_path / "copied"
    assert bkctl("copy", chain, copied).code == 0
    assert scanned(copied, "third") == stored.pairs("third")
    pruned = bkctl("prune", "--keep-last", 1, "--storage", copied, "--dry-run", "--json")
    found = {each["name"]: each["action"] for each in pruned.document["backups"]}
    assert found == dict.fromkeys(ENDS[:3], "keep")
    assert bkctl("prune", "--keep-last", 1, "--storage", copied).code == 0
    assert scanned(copied, "third") == stored.pairs("third")


def test_an_encrypted_chain_can_be_read_and_extended(stored: Stored, tmp_path: Path) -> None:
    chain = shutil.copytree(stored.folder / "encrypted", tmp_path / "chain")
    verify = "verify", "--all", "--storage", chain, "--warnings-only"
    deep = bkctl(*verify, "--level", "deep", *CIPHER)
    assert (deep.code, deep.stderr) == (0, "")
    assert scanned(chain, "second", *CIPHER) == stored.pairs("second")
    done = stored.backup(chain, "third", "third", *NIGHTLY, *CIPHER)
    assert (done.code, done.stderr, done.document["base"]) == (0, "", "second")
    assert scanned(chain, "third", *CIPHER) == stored.pairs("third")
    for options in (("--level", "deep", *CIPHER), ()):
        verified = bkctl(*verify, *options)
        assert (verified.code, verified.stderr) == (0, ""), verified.stdout
    assert scanned(chain, "latest", *CIPHER) == stored.pairs("third")


def test_an_encrypted_chain_opens_from_a_pruned_off_site_copy(
    stored: Stored, tmp_path: Path
) -> None:
    """The source deletes the chain after the upgrade, and only the copy keeps it."""
    source, copied = tmp_path / "source", tmp_path / "copied"
    shutil.copytree(stored.folder / "encrypted", source)
    assert stored.backup(source, "third", "third", *CIPHER).code == 0
    assert bkctl("copy", source, copied).code == 0
    assert bkctl("delete", "second", "first", "--storage", source).code == 0
    assert stored.backup(source, "last", "last", "--resolve-locks", *CIPHER).code == 0
    assert bkctl("copy", source, copied).code == 0
    assert bkctl("pin", "second", "--storage", copied).code == 0
    assert bkctl("prune", "--keep-last", 1, "--storage", copied).code == 0
    assert {each.parent.name for each in copied.glob("*/backupmeta")} == {"first", "second", "last"}
    for end in "first", "second", "last":
        assert scanned(copied, end, *CIPHER) == stored.pairs(end)


def test_an_encrypted_chain_that_the_upgraded_source_never_had_opens_and_is_adopted(
    stored: Stored, tmp_path: Path
) -> None:
    source, copied = tmp_path / "source", tmp_path / "copied"
    shutil.copytree(stored.folder / "encrypted", copied)
    assert stored.backup(source, "third", "third", *CIPHER).code == 0
    assert bkctl("copy", source, copied).code == 0
    has_hmac = (copied / "second/backupmeta.report").exists()
    assert scanned(copied, "second", *CIPHER, code=0 if has_hmac else 8) == stored.pairs("second")
    assert bkctl("verify", "second", "--adopt", "--storage", copied, *CIPHER).code == 0
    assert bkctl("prune", "--keep-last", 3, "--storage", copied).code == 0
    assert bkctl("copy", copied, source, "second").code == 0
    for repository in source, copied:
        assert scanned(repository, "second", *CIPHER) == stored.pairs("second")


def test_a_missing_key_is_refused_after_an_encrypted_chain(stored: Stored, tmp_path: Path) -> None:
    chain = shutil.copytree(stored.folder / "encrypted", tmp_path / "chain")
    done = stored.backup(chain, "third", "third", "--incremental")
    assert (done.code, "newest backup, second, is encrypted" in done.stderr) == (2, True)


def test_a_rawkv_chain_can_be_read_and_extended(stored: Stored, tmp_path: Path) -> None:
    pairs = shutil.copytree(stored.folder / "pairs", tmp_path / "pairs")
    backups = [path.name for path in sorted(pairs.iterdir())]
    assert bkctl("verify", "--all", "--level", "deep", "--storage", pairs).code == 0
    for name in backups:
        assert scanned(pairs, name) == stored.pairs(name, "raw")
    done = stored.backup(pairs, "third", "third", "--raw", "--incremental")
    assert (done.code, done.document["base"]) == (0, backups[-1]), done.stderr
    assert scanned(pairs, "third") == stored.pairs("second", "raw")


def test_keys_absent_from_the_region_map_are_a_gap_that_the_next_backup_fills(
    stored: Stored, tmp_path: Path
) -> None:
    check_gap(stored, shutil.copytree(stored.folder / "gaps", tmp_path / "gaps"), "second")


@pytest.mark.parametrize("stored", ["22f579b", "a50a00a", "3d9e572", "e39df27"], indirect=True)
def test_keys_led_by_another_store_are_a_gap_that_the_next_backup_fills(
    stored: Stored, tmp_path: Path
) -> None:
    check_gap(stored, shutil.copytree(stored.folder / "elsewhere", tmp_path / "gaps"), "third")


def check_gap(stored: Stored, repository: Path, following: str) -> None:
    """Assert that the newest backup reports the Region GAP as missing, and the next one has it.

    This takes the next backup, under the name `following`.
    """
    newest = ENDS[ENDS.index(following) - 1]
    start, end = (row_key(101, number(row)).hex().upper() for row in (8, 16))
    pairs = stored.pairs(newest).items()
    assert scanned(repository, newest, code=3) == {k: v for k, v in pairs if not start <= k < end}
    asked = bkctl("scan", "--start-key", start, "--end-key", end, "--storage", repository, "--json")
    assert (asked.code, asked.document["pairs"]) == (3, [])
    done = stored.backup(repository, following, following, "--incremental")
    assert done.code == 0, done.stderr
    assert scanned(repository, following) == stored.pairs(following)
