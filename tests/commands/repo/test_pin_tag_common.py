"""Test `bkctl pin`, `unpin` and `tag`, and their effect on other commands."""

from __future__ import annotations

from pathlib import Path

import pytest

from bkctl.storage.local import LocalStorage
from tests.repository.repositories import claim, publish
from tests.support.console import bkctl
from tests.support.repository.schedules import ts


@pytest.fixture
def repository(tmp_path: Path) -> Path:
    storage = LocalStorage(tmp_path / "repo")
    publish(storage, tmp_path, "full1", 0, ts(1))
    publish(storage, tmp_path, "incr1", ts(1), ts(2))
    for number in (2, 3, 4):
        publish(storage, tmp_path, f"full{number}", 0, ts(number * 10), files=1)
    claim(storage, "left", 0, ts(99))
    return tmp_path / "repo"


def there(repository: Path) -> set[str]:
    return {path.name for path in repository.iterdir()}


def test_a_pinned_backup_and_its_base_stay_until_it_is_unpinned(repository: Path) -> None:
    at = ("--storage", repository)
    done = bkctl("pin", "incr1", *at)
    assert (done.code, done.stdout) == (0, "incr1: pinned\n")
    pruned = bkctl("prune", *at, "--keep-last", 1)
    assert there(repository) == {"full1", "incr1", "full4", "left"}
    assert "pinned" in next(
        line for line in pruned.stdout.splitlines() if line.startswith("  keep    incr1 ")
    )
    for refused in (("incr1",), ("full1", "--with-dependents")):
        run = bkctl("delete", *refused, *at)
        assert (run.code, "First run bkctl unpin incr1" in run.stderr) == (2, True)
    assert bkctl("unpin", "incr1", *at, "--json").document["backups"] == [
        {"name": "incr1", "pinned": False, "tags": []}
    ]
    bkctl("prune", *at, "--keep-last", 1)
    assert there(repository) == {"full4", "left"}


def test_prune_keeps_backups_selected_by_keep_tag(repository: Path) -> None:
    at = ("--storage", repository)
    assert bkctl("tag", "full2", "full1", "--add", "monthly", "--add", "x", *at).code == 0
    assert bkctl("tag", "full1", "--remove", "monthly", *at).stdout == "full1: not pinned, tags x\n"
    assert bkctl("tag", "full3", "--set", "audit", *at).code == 0
    told = bkctl("prune", *at, "--keep-tag", "monthly", "--keep-tag", "audit", "--json").document
    kept = {e["name"]: e["reasons"] for e in told["backups"] if e["action"] == "keep"}
    assert kept == {"full2": ["tagged monthly"], "full3": ["tagged audit"], "full4": ["the newest"]}


def test_an_invalid_tag_is_refused_rather_than_unmatched(repository: Path) -> None:
    before = there(repository)
    run = bkctl("prune", "--storage", repository, "--keep-tag", "monthly,audit")
    assert (run.code, "invalid tag 'monthly,audit'" in run.stderr) == (2, True)
    assert there(repository) == before


def test_too_many_tags_of_one_backup_change_none(repository: Path) -> None:
    at = ("--storage", repository)
    tags = [f"--set={number}" for number in range(32)]
    assert bkctl("tag", "full3", *tags, *at).code == 0
    run = bkctl("tag", "full2", "full3", "--add", "one-more", *at)
    assert (
        run.code,
        "full3: cannot add the tags: the backup would have more than 32" in run.stderr,
    ) == (2, True)
    assert not (repository / "full2" / "tags.json").exists()


def test_pins_and_tags_are_shown_and_pass_verification(repository: Path) -> None:
    at = ("--storage", repository)
    assert bkctl("list", *at).stdout.splitlines()[0].split()[-1] == "kvs"
    bkctl("pin", "latest", *at)
    bkctl("tag", "full4", "--add", "monthly", *at)
    lines = bkctl("list", *at).stdout.splitlines()
    assert lines[0].split()[-1] == "tags"
    assert next(line for line in lines if line.startswith("full4")).endswith("pinned, monthly")
    shown = bkctl("show", "full4", *at)
    assert "  tags     monthly" in shown.stdout
    assert "  pinned   bkctl prune keeps this backup" in shown.stdout
    document = bkctl("show", "full4", *at, "--json").document
    assert (document["pinned"], document["tags"]) == (True, ["monthly"])
    verified = bkctl("verify", "full4", *at, "--level", "size", "--progress", "none")
    assert (verified.code, verified.stderr) == (0, "")


def test_unreadable_pins_are_reported_and_keep_the_backup(repository: Path) -> None:
    (repository / "full1" / "tags.json").write_bytes(b"\x00")
    at = ("--storage", repository)
    assert "cannot be parsed; the backup is treated as pinned" in bkctl("list", *at).stdout
    bkctl("prune", *at, "--keep-last", 1)
    assert "full1" in there(repository)
    assert bkctl("unpin", "full1", *at).code == 0
    assert not (repository / "full1" / "tags.json").exists()


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("pin", "full1", "nothing"), "there is no backup 'nothing'"),
        (("pin", "left"), "left is unfinished"),
        (("tag", "full1"), "specify --add, --remove or --set"),
        (("tag", "full1", "--add", "a b"), "invalid tag 'a b'"),
        (("tag", "full1", "--add", "a", "--set", "b"), "--set cannot be used with"),
    ],
)
def test_a_refused_command_changes_nothing(
    repository: Path, arguments: tuple[str, ...], message: str
) -> None:
    refused = bkctl(*arguments, "--storage", repository)
    assert (refused.code, message in refused.stderr) == (2, True), refused.stderr
    assert not list(repository.rglob("tags.json"))
