"""Tests which directories an export accepts as its destination."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.export.exported import QUIET, export, tables_in
from tests.export.shop import Shop
from tests.support.console import Outcome, bkctl
from tests.support.soak import some
from tests.tidb.stores import opened

FEW = ("--filter", "shop.came")


def refused(to: object, *args: object) -> str:
    """Assert that an export is refused with exit code 2, and return its one-line error."""
    outcome: Outcome = bkctl("export", "--to", to, *FEW, *args, *QUIET)
    assert outcome.code == 2, outcome.stderr
    assert outcome.stderr.count("\n") == 1
    return outcome.stderr


@pytest.mark.parametrize(
    ("written", "place"),
    some(
        ("sub/with space/", "sub/with space"),
        (".", ""),
        ("link", "behind"),
        soak=(
            ("file://{here}/x%20y", "x y"),
            ("link/deeper", "behind/deeper"),
            ("dangling", "not-yet"),
        ),
    ),
)
def test_destination_accepts_any_spelling_of_a_path(
    chain: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, written: str, place: str
) -> None:
    here = tmp_path / "here"
    (here / "behind").mkdir(parents=True)
    if place != "":
        (here / "link").symlink_to("behind")
        (here / "dangling").symlink_to("not-yet")
    monkeypatch.chdir(here)
    export(written.format(here=here), "--storage", chain, *FEW)
    assert tables_in(here / place) == {("shop", "came"): [(b"5", b"new")]}
    assert sorted(each.name for each in tmp_path.iterdir()) == ["here"]


def test_a_non_empty_directory_is_refused_and_unchanged(
    shop: Shop, chain: Path, tmp_path: Path
) -> None:
    (tmp_path / "own.txt").write_text("mine")
    told = refused(tmp_path, "--storage", chain)
    assert "is not empty (own.txt); specify a new or empty directory with --to" in told
    assert os.listdir(tmp_path) == ["own.txt"]


def test_a_complete_export_is_not_overwritten(chain: Path, tmp_path: Path) -> None:
    export(tmp_path / "out", "--storage", chain, *FEW)
    before = {path: path.read_bytes() for path in (tmp_path / "out").iterdir()}
    for more in ((), ("--resume",)):
        told = refused(tmp_path / "out", "--storage", chain, *more)
        assert "already holds a complete export" in told
    assert {path: path.read_bytes() for path in (tmp_path / "out").iterdir()} == before


def test_exporting_into_a_store_or_among_backups_is_refused(
    shop: Shop, chain: Path, tmp_path: Path
) -> None:
    repository = tmp_path / "repository"
    shutil.copytree(chain, repository)
    for place in ("full", "full/deeper", "beside"):
        told = refused(repository / place, "--storage", repository)
        assert "cannot export among the backups of --storage" in told
    store = tmp_path / "store"
    shutil.copytree(shop.path, store)
    assert "cannot export into the store" in refused(store / "out", "--db", store)
    assert sorted(os.listdir(store)) == sorted(os.listdir(shop.path))
    assert sorted(os.listdir(repository)) == sorted(os.listdir(chain))
    export(repository / "exports" / "monday", "--storage", repository, *FEW)
    export(repository / "full" / "rows", "--storage", repository / "full")
    listed = bkctl("list", "--storage", repository / "full", "--json").document["backups"]
    assert [each["name"] for each in listed] == ["full"]


def test_a_backup_is_not_mistaken_for_an_unfinished_export(
    shop: Shop, chain: Path, tmp_path: Path
) -> None:
    shutil.copytree(chain / "full", tmp_path / "backup")
    for more in ((), ("--resume",)):
        told = refused(tmp_path / "backup", "--storage", chain, *more)
        assert "is not empty" in told


@pytest.mark.parametrize(
    ("to", "told"),
    [
        ("s3://bucket/", "root of a bucket; specify a prefix such as s3://bucket/export"),
        ("/", "--to /: cannot export into the root directory"),
        ("", "the storage URL is empty"),
    ],
)
def test_destination_must_be_a_dedicated_directory(chain: Path, to: str, told: str) -> None:
    assert told in refused(to, "--storage", chain)


def test_export_to_noop_storage_reports_the_row_count(chain: Path) -> None:
    outcome = export("noop://", "--storage", chain, *FEW)
    assert "noop://: 1 row" in outcome.stdout


def test_export_leaves_the_lost_and_found_of_a_volume_alone(chain: Path, tmp_path: Path) -> None:
    (lost := tmp_path / "volume" / "lost+found").mkdir(parents=True)
    for name in ("#12", ".bkctl-tmp-1"):
        (lost / name).write_text("recovered")
    lost.chmod(0)
    try:
        export(lost.parent, "--storage", chain, *FEW)
    finally:
        lost.chmod(0o700)
    assert sorted(os.listdir(lost)) == ["#12", ".bkctl-tmp-1"]
    assert tables_in(lost.parent) == {("shop", "came"): [(b"5", b"new")]}


@pytest.mark.thorough
def test_file_names_are_utf8_in_every_locale(tmp_path: Path) -> None:
    store, tidb = opened(tmp_path / "store")
    with store:
        tidb.create_database("café")
        tidb.insert(tidb.create_table("café", "订单")["id"], 1, b"paid")
    source = "--db", str(tmp_path / "store"), "--jobs", "1"
    names = []
    for locale in ("C.UTF-8", "C"):
        subprocess.run(
            [sys.executable, "-m", "bkctl", "export", *source, "--to", str(tmp_path / locale)],
            env=os.environ | {"LC_ALL": locale, "PYTHONUTF8": "0"},
            check=True,
        )
        names.append(sorted(os.listdir(bytes(tmp_path / locale))))
    assert names[0] == names[1]
    assert "café.订单-schema.sql".encode() in names[0]
