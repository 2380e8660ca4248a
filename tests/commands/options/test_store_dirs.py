"""Each store gets its own --raft-dir and --wal-dir, and never those of another store."""

from __future__ import annotations

from pathlib import Path

import pytest

from bkctl.commands.options.source.store import Recovery, SourceAccess
from bkctl.errors import UsageError
from tests.support.console import bkctl


@pytest.fixture(autouse=True)
def _stores(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name in ("s/a/db", "s/b/db", "x=y"):
        Path(name).mkdir(parents=True)


def assigned(stores: str, values: str) -> list[str]:
    paths = list(map(Path, values.split()))
    found = SourceAccess(raft_dir=paths, wal_dir=paths).openings(stores.split())
    assert [each.raft_dir for each in found] == [each.wal_dir for each in found]
    return [str(each.raft_dir or "") for each in found]


@pytest.mark.parametrize(
    ("stores", "values", "expected"),
    [
        ("s/a", "one", ["one"]),
        ("s/a", "one two", ["two"]),
        ("s/a", "x=y", ["x=y"]),
        ("s/b s/a", "one two", ["one", "two"]),
        ("s/*", "s/b/=two", ["", "two"]),
        ("s/*", "b=x=y s/a/db=one", ["one", "x=y"]),
    ],
)
def test_directories_go_to_their_stores(stores: str, values: str, expected: list[str]) -> None:
    assert assigned(stores, values) == expected


@pytest.mark.parametrize(
    ("stores", "values", "message"),
    [
        ("s/a s/b", "one", "repeat it for each store"),
        ("s/a s/b", "one two three", "remove the extra ones"),
        ("s/*", "one two", "no explicit order"),
        ("s/a s/b", "one one", "for several stores"),
        ("s/a s/b", "one b=two", "cannot be mixed"),
        ("s/*", "a=one s/a=two", "twice for the store s/a"),
        ("s/*", "c=one", "stores: s/a, s/b"),
        ("s/a/db s/b/db", "db=one", "DB is one of"),
    ],
)
def test_an_unclear_assignment_is_refused(stores: str, values: str, message: str) -> None:
    with pytest.raises(UsageError, match=message):
        assigned(stores, values)


@pytest.mark.parametrize("name", ["one two", "one:two"])
def test_one_directory_from_the_environment_or_a_file_stays_whole(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    found: list[object] = []

    def refuse(path: Path, wal_dir: Path, *args: object, **more: object) -> None:
        found.append(wal_dir)
        raise UsageError("stopped")

    monkeypatch.setattr("bkctl.store.open_store.locate", refuse)
    Path(name).mkdir()
    Path("own.toml").write_text(f'wal-dir = "{name}"')
    bkctl("regions", "--db", "s/a", "--config", "own.toml")
    bkctl("regions", "--db", "s/a", env={"BKCTL_WAL_DIR": name})
    assert found == [Path(name)] * 2


def test_rebuilding_requires_skip_damaged() -> None:
    access = SourceAccess(recovery=Recovery.REBUILD)
    assert access.openings(["s/a"], salvages=True)[0].rebuilds
    with pytest.raises(UsageError, match="requires --skip-damaged"):
        access.openings(["s/a"])
