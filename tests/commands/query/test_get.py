"""Test the output and exit codes of `bkctl get`."""

from __future__ import annotations

from pathlib import Path

import pytest

from examples.make_store import END_TS, MID_TS
from tests.conftest import SampleStore
from tests.restore.rows import rows_of
from tests.support.console import bkctl, process
from tests.support.take_backup import backup, files_of

pytestmark = pytest.mark.thorough

Rows = dict[bytes, bytes]


@pytest.fixture(scope="module")
def repository(sample_chain: Path) -> Path:
    return sample_chain


@pytest.fixture(scope="module")
def rows(repository: Path, tmp_path_factory: pytest.TempPathFactory) -> dict[str, Rows]:
    """Restore the backups `full` and `incr`, and return the rows of each by backup name."""
    found = {}
    for name in ("full", "incr"):
        target = tmp_path_factory.mktemp("restored") / name
        assert bkctl("restore", name, "--storage", repository, "--to", target).code == 0
        found[name] = rows_of(target)
    return found


def test_a_key_is_shown_with_its_source_backup(repository: Path, rows: dict[str, Rows]) -> None:
    key = next(iter(rows["incr"]))
    outcome = bkctl("get", key.hex(), "--storage", repository)
    assert outcome.code == 0, outcome.stderr
    title, *lines = outcome.stdout.splitlines()
    assert title.startswith("t100_r")
    assert [line.split()[0] for line in lines] == ["value", "size", "since", "backup"]
    again = bkctl("get", title, "latest", "--storage", repository)
    assert again.stdout == outcome.stdout


def test_one_json_document(repository: Path, rows: dict[str, Rows]) -> None:
    key, value = next(iter(rows["full"].items()))
    document = bkctl("get", key.hex(), "full", "--storage", repository, "--json").document
    commit_ts = document.pop("commit_ts")
    assert 0 < commit_ts <= MID_TS
    assert document == {
        "key": key.hex().upper(),
        "state": "found",
        "value": value.hex().upper(),
        "backup": "full",
        "end_ts": MID_TS,
        "table": None,
        "row": None,
        "commit_ts_text": str(commit_ts),
        "end_ts_text": str(MID_TS),
    }


def test_a_time_chooses_the_backup(repository: Path, rows: dict[str, Rows]) -> None:
    changed = next(key for key, value in rows["full"].items() if rows["incr"].get(key) != value)
    for at, name in ((MID_TS, "full"), (END_TS - 1, "full"), (END_TS, "incr")):
        found = bkctl("get", changed.hex(), "--at", at, "--storage", repository, "--json").document
        value = rows[name].get(changed)
        assert found["value"] == (None if value is None else value.hex().upper())
    both = bkctl("get", "00", "full", "--at", MID_TS, "--storage", repository)
    assert (both.code, both.stdout) == (2, "")


def test_a_value_alone_is_written_byte_for_byte(
    repository: Path, rows: dict[str, Rows], tmp_path: Path
) -> None:
    key, value = max(rows["incr"].items(), key=lambda row: len(row[1]))
    arguments = ("get", key.hex(), "--storage", repository, "--value-only")
    with (tmp_path / "value").open("wb") as out:
        done = process(*arguments, capture_output=False, stdout=out)
    assert done.returncode == 0
    assert (tmp_path / "value").read_bytes() == value


def test_deleted_absent_and_uncovered_keys_are_distinguished(
    repository: Path, rows: dict[str, Rows], sample_store: SampleStore, tmp_path: Path
) -> None:
    deleted = next(key for key in rows["full"] if key not in rows["incr"])
    for key, state, words in (
        (deleted.hex(), "deleted", "deleted, according to incr (as of 2026-"),
        ("t100_r-1", "not_found", "t100_r-1: not found in full → incr (as of 2026-"),
    ):
        outcome = bkctl("get", key, "--storage", repository, "--json")
        assert (outcome.code, outcome.document["state"]) == (1, state)
        assert words in outcome.stderr
        alone = bkctl("get", key, "--storage", repository, "--value-only")
        assert (alone.code, alone.stdout) == (1, "")
    part = tmp_path / "part"
    backup(sample_store.path, part, name="b", end_ts=END_TS, end_key=deleted)
    outcome = bkctl("get", deleted.hex(), "--storage", part, "--json")
    assert (outcome.code, outcome.document["state"]) == (3, "not_covered")
    assert "unknown, because the key is not covered by b" in outcome.stderr


def test_corruption_has_its_own_exit_code(own_chain: Path, rows: dict[str, Rows]) -> None:
    for file in files_of(own_chain, "full"):
        path = own_chain / "full" / file.name
        content = bytearray(path.read_bytes())
        content[10] ^= 1
        path.write_bytes(content)
    outcome = bkctl("get", min(rows["full"]).hex(), "full", "--storage", own_chain)
    assert (outcome.code, outcome.stdout) == (5, "")
    assert outcome.stderr.startswith("bkctl: corruption: ")
    assert len(outcome.stderr.splitlines()) == 2  # The second line advises --skip-damaged.


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (("xyz",), "not a hexadecimal key"),
        (("",), "the KEY argument is empty"),
        (("00", "ful"), "did you mean full?"),
        (("00", "../x"), "there is no backup"),
        (("00", "--json", "--value-only"), "cannot be used together"),
        (("00", "--at", "1"), "no backup ends at 1 "),
    ],
)
def test_mistakes_are_exit_2(repository: Path, arguments: tuple[str, ...], words: str) -> None:
    outcome = bkctl("get", *arguments, "--storage", repository)
    assert (outcome.code, outcome.stdout) == (2, "")
    assert words in outcome.stderr
