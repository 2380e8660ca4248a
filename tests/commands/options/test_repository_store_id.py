"""Test --store-id in a repository that has backups of several stores."""

from __future__ import annotations

from pathlib import Path

import pytest

from bkctl.storage.local import LocalStorage
from tests.repository.repositories import publish
from tests.support.console import bkctl
from tests.support.repository.schedules import ts


@pytest.fixture
def repository(tmp_path: Path) -> Path:
    storage = LocalStorage(tmp_path / "repo")
    publish(storage, tmp_path, "one", 0, ts(1), store_id=1)
    publish(storage, tmp_path, "two", 0, ts(2), store_id=2)
    publish(storage, tmp_path, "one-later", ts(1), ts(3), store_id=1)
    return tmp_path / "repo"


def test_the_store_of_each_backup_is_listed_where_there_are_several(repository: Path) -> None:
    lines = bkctl("list", "--storage", repository).stdout.splitlines()
    assert lines[0].split()[:4] == ["backup", "state", "store", "age"]
    assert next(line for line in lines if line.startswith("two ")).split()[2] == "2"
    of_one = bkctl("list", "--storage", repository, "--store-id", 1)
    assert "store" not in of_one.stdout.splitlines()[0]
    assert of_one.stdout.splitlines()[-1].startswith("total: 2 complete backups")
    document = bkctl("list", "--storage", repository, "--store-id", 2, "--json").document
    assert [entry["name"] for entry in document["backups"]] == ["two"]


def test_latest_selects_the_newest_backup_of_the_store(repository: Path, tmp_path: Path) -> None:
    to = ("--storage", repository, "--to", tmp_path / "restored", "--dry-run", "--skip-file-check")
    refused = bkctl("restore", "latest", *to)
    assert (refused.code, "choose one with --store-id" in refused.stderr) == (2, True)
    planned = bkctl("restore", "latest", *to, "--store-id", 1, "--json")
    assert planned.document["backups"] == ["one", "one-later"]
    assert bkctl("restore", *to, "--store-id", 2, "--json").document["backups"] == ["two"]
    shown = bkctl("show", "--storage", repository, "--store-id", 2, "--json").document
    assert shown["name"] == "two"


def test_pin_and_merge_resolve_latest_by_store_id(repository: Path) -> None:
    of_one = ("--storage", repository, "--store-id", 1, "--json")
    for command in (("pin",), ("unpin",), ("tag", "--add", "monthly")):
        marked = bkctl(*command, "latest", *of_one).document["backups"]
        assert [entry["name"] for entry in marked] == ["one-later"]
    # It gets as far as the first backup of that store's chain.
    assert "backup one was not made by bkctl" in bkctl("merge", "--dry-run", *of_one).stderr


def test_verify_selects_backups_by_store_id(repository: Path) -> None:
    at = ("--storage", repository, "--level", "size", "--progress", "none", "--json")
    for names in ((), ("latest",)):
        assert bkctl("verify", *names, *at, "--store-id", 2).document["name"] == "two"
    found = bkctl("verify", *at, "--store-id", 1, "--all").document
    assert [entry["name"] for entry in found] == ["one", "one-later"]
    refused = bkctl("verify", *at, "--store-id", 9)
    assert (refused.code, "single-store backup of store 9" in refused.stderr) == (2, True)


def test_keys_are_read_from_the_backups_of_the_store(tmp_path: Path) -> None:
    storage = LocalStorage(tmp_path / "repo")
    for store_id in (1, 2):
        publish(storage, tmp_path, f"of-{store_id}", 0, ts(store_id), 0, store_id)
    key = ("get", "61", "--storage", tmp_path / "repo", "--json")
    refused = bkctl(*key)
    assert (refused.code, "choose one with --store-id" in refused.stderr) == (2, True)
    for store_id in (1, 2):
        answer = bkctl(*key, "--store-id", store_id)
        assert (answer.document["state"], answer.document["end_ts"]) == ("not_found", ts(store_id))
