"""Tests that `--resume` completes an interrupted export with each row exactly once."""

from __future__ import annotations

import json
import shutil
import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from bkctl.commands.export import command
from bkctl.repository.locking.owner import this_process
from tests.export.exported import QUIET, export, tables_in
from tests.export.killed import export_until
from tests.export.shop import Shop
from tests.support.console import bkctl
from tests.support.soak import some
from tests.support.take_backup import backup

pytestmark = pytest.mark.thorough

SMALL = ("--file-size", "1KiB", "--format", "csv")


@pytest.mark.parametrize(
    ("is_of_stores", "moment"),
    some(
        (True, 30),
        (False, 41),
        soak=tuple((is_it, moment) for is_it in (True, False) for moment in range(1, 70)),
    ),
)
def test_an_export_killed_at_any_point_can_be_completed(
    shop: Shop, chain: Path, tmp_path: Path, moment: int, is_of_stores: bool
) -> None:
    source = ("--db", shop.path) if is_of_stores else ("--storage", chain)
    out = tmp_path / "out"
    code, count = export_until(moment, "--to", out, *source, *SMALL)
    assert (code == -signal.SIGKILL) == (count >= moment)
    is_whole = (out / "metadata").exists()
    outcome = bkctl("export", "--to", out, *source, *SMALL, "--resume", *QUIET)
    assert outcome.code == (2 if is_whole else 0), outcome.stderr
    found = tables_in(out)
    assert len(found.pop(("tikv", "pairs"))) == 7
    assert found == shop.tables(shop.second)
    whole = {"metadata"} if is_whole else set()
    left = {path.name for path in out.iterdir() if path.suffix not in (".csv", ".sql")}
    assert whole or left == {"metadata", "load.sh", "lightning.toml"}


def test_an_interrupted_export_explains_how_to_resume(
    chain: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    @contextmanager
    def stopped() -> Iterator[Any]:
        yield SimpleNamespace(signum=signal.SIGTERM, is_asked=lambda: True)

    out, args = tmp_path / "out", ("--storage", chain, *SMALL)
    with monkeypatch.context() as patch:
        patch.setattr(command, "stop_on_signal", stopped)
        outcome = export(out, *args, code=128 + signal.SIGTERM)
    assert "incomplete; run the command again with --resume" in outcome.stdout
    assert "bkctl: interrupted; to continue the export, run the same command" in outcome.stderr
    assert (
        "holds an unfinished export; pass --resume to continue it"
        in export(out, *args, code=2).stderr
    )
    export(out, "--resume", *args)
    assert (out / "metadata").exists()


@pytest.mark.parametrize(
    ("other", "told"),
    [
        (("--format", "parquet"), "started with --format csv, but this run has parquet"),
        (("--file-size", "1MiB"), "started with --file-size 1024, but this run has 1048576"),
        (("--filter", "shop.*"), "started with --filter none, but this run has shop.*"),
        (
            ("--at", "460000000000003440"),
            "started with the backups full, incr, but this run has full",
        ),
    ],
)
def test_resume_refuses_changed_settings(
    chain: Path, begun: Path, other: tuple[str, str], told: str
) -> None:
    before = sorted(begun.rglob("*"))
    outcome = export(begun, "--storage", chain, *SMALL, *other, "--resume", code=2)
    assert f"{told}. Use the original settings, or specify another directory" in outcome.stderr
    assert sorted(begun.rglob("*")) == before


def test_an_export_of_another_release_is_started_again(
    chain: Path, begun: Path, tmp_path: Path
) -> None:
    out = shutil.copytree(begun, tmp_path / "out")
    claim = out / "backup.lock"
    claim.write_text(json.dumps(json.loads(claim.read_text()) | {"bkctl": "0.23.0"}))
    before = sorted(out.rglob("*"))
    for options in (), ("--resume",), ("--resume", "--dry-run"):
        said = export(out, "--storage", chain, *SMALL, *options, code=2).stderr
        assert "unfinished export of bkctl 0.23.0" in said
        assert "To start again, delete the directory" in said
    assert sorted(out.rglob("*")) == before
    shutil.rmtree(out)
    export(out, "--storage", chain, *SMALL, "--resume")
    assert (out / "metadata").exists()


def test_resume_ignores_a_newer_backup(
    shop: Shop, chain: Path, begun: Path, tmp_path: Path
) -> None:
    repository, out = tmp_path / "repository", tmp_path / "out"
    shutil.copytree(chain, repository)
    shutil.copytree(begun, out)
    backup(shop.path, repository, name="newer", start_ts=shop.second, end_ts=shop.second + 5)
    done = export(out, "--storage", repository, *SMALL, "--resume", "--json").document
    assert done["backups"] == ["full", "incr"]


def test_resume_refuses_a_replaced_source_backup(
    shop: Shop, chain: Path, begun: Path, tmp_path: Path
) -> None:
    repository = tmp_path / "repository"
    shutil.copytree(chain, repository)
    shutil.rmtree(repository / "incr")
    backup(shop.path, repository, name="incr", start_ts=shop.first, end_ts=shop.second)
    outcome = export(begun, "--storage", repository, *SMALL, "--resume", code=2)
    assert "started with backupmeta of SHA-256" in outcome.stderr


def test_a_concurrent_export_to_the_same_directory_is_refused(chain: Path, begun: Path) -> None:
    lock = begun / "running.lock"
    left = lock.read_bytes()
    lock.write_bytes(this_process("export", time.time()).encode())
    outcome = export(begun, "--storage", chain, *SMALL, "--resume", code=6)
    assert "the export out is in use by bkctl export on host" in outcome.stderr
    lock.write_bytes(left)


@pytest.fixture(scope="module")
def begun(chain: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the directory of an export that was killed before it finished."""
    out = tmp_path_factory.mktemp("begun") / "out"
    export_until(30, "--to", out, "--storage", chain, *SMALL)
    assert not (out / "metadata").exists()
    return out
