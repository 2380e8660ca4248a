"""Test that a mistyped tag, an empty backup name or a URL without its `?` does no harm."""

from __future__ import annotations

from pathlib import Path

import pytest

from bkctl.errors import UsageError
from bkctl.storage.local import LocalStorage
from bkctl.storage.url import parse_storage
from tests.repository.repositories import publish
from tests.support.console import bkctl
from tests.support.repository.schedules import ts

AT = "--storage", "repo"


@pytest.fixture
def repository(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    for number, name in enumerate("abc", 1):
        publish(LocalStorage(tmp_path / "repo"), tmp_path, name, 0, ts(number), files=1)
    return tmp_path / "repo"


@pytest.mark.parametrize(
    ("rules", "code", "left", "message"),
    [
        ("--keep-tag montly", 2, "abc", "no backup has the tag montly"),
        ("--keep-tag yearly --keep-tag audit", 2, "abc", "the tag yearly or audit"),
        ("--keep-tag montly --keep-last 1", 0, "ac", "misspelling of monthly"),
        ("--keep-tag MONTHLY --keep-last 1", 0, "ac", "misspelling of monthly"),
        ("--keep-tag monthly --keep-tag yearly", 0, "ac", ""),
        ("--keep-tag audit-2026 --keep-last 1", 0, "c", ""),
    ],
)
def test_a_mistyped_tag_removes_no_tagged_backup(
    repository: Path, rules: str, code: int, left: str, message: str
) -> None:
    assert bkctl("tag", "a", "--add", "monthly", "--add", "audit-2025", *AT).code == 0
    done = bkctl("prune", *AT, *rules.split())
    assert done.code == code
    assert "".join(sorted(each.parent.name for each in repository.glob("*/backupmeta"))) == left
    assert message in done.stderr if message else "warning" not in done.stderr


@pytest.mark.parametrize(
    "words",
    [
        *((name, "", *AT) for name in ("show", "verify", "merge", "pin", "unpin", "tag", "seal")),
        ("delete", "a", "", *AT),
        ("copy", "repo", "out", ""),
        ("scan", "", *AT),
        ("get", "00", "", *AT),
        ("export", "", "--to", "out", *AT),
        ("export", "--schemas-backup", "", "--to", "out", *AT),
        ("restore", "", "--to", "out", *AT),
        ("restore", "--name=", "--to", "out", *AT),
        ("restore", "--fill-from", "", "--to", "out", *AT),
    ],
    ids=" ".join,
)
def test_an_empty_backup_name_is_refused(repository: Path, words: tuple[str, ...]) -> None:
    done = bkctl(*words)
    assert (done.code, "the backup name is empty" in done.stderr) == (2, True), done.stderr


@pytest.mark.parametrize(
    "url",
    [
        "s3://bucket/p&access-key=HIDDEN&secret-access-key=HIDDEN",
        "s3://bucket&Secret_Access_Key=HIDDEN/HIDDEN",
        "s3://bucket/p&secret-access-key=HIDDEN?region=eu",
        "s3://bucket/p/secret-access-key=HIDDEN",
        "s3://bucket/p&retain=30d",
        "azblob://bucket/p;account-key=HIDDEN",
        "local:///p&session-token=HIDDEN",
    ],
)
def test_an_option_without_a_question_mark_is_refused(url: str) -> None:
    with pytest.raises(UsageError, match="before the first option") as raised:
        parse_storage(url)
    assert "HIDDEN" not in str(raised.value)


def test_a_prefix_can_still_have_the_characters_of_options() -> None:
    assert parse_storage("s3://bucket/r&d/region=eu").prefix == "r&d/region=eu"
    assert parse_storage("s3://bucket/p&region%3Deu").prefix == "p&region=eu"
