"""Test --part backups of running stores, interrupted ones, and ones in object storage."""

from __future__ import annotations

import shlex
from contextlib import ExitStack
from pathlib import Path

import pytest

from bkctl.backup.parts.register import is_end_ts_safely_past
from tests.backup.parts.commands import Fleet
from tests.backup.parts.conftest import ACKED, END_TS
from tests.storage.clouds import Endpoints
from tests.storage.keeping import is_all_kept, keeping
from tests.support.backup.real_parts import ACKED as FIGURES
from tests.support.backup.real_parts import figures
from tests.support.backup.sealing import CHOSEN, state_of
from tests.support.backup.unfinished_parts import begun, in_use
from tests.support.soak import some
from tests.support.subprocess_runs import beside

pytestmark = pytest.mark.thorough

END_MS = END_TS >> 18


def test_running_store_needs_a_margin_after_end_ts() -> None:
    assert not is_end_ts_safely_past(END_TS, END_MS - 1, is_live=False)
    assert is_end_ts_safely_past(END_TS, END_MS, is_live=False)
    assert not is_end_ts_safely_past(END_TS, END_MS + 9_999, is_live=True)
    assert is_end_ts_safely_past(END_TS, END_MS + 10_000, is_live=True)


def test_running_stores_can_be_backed_up_and_sealed(stores: list[Path], tmp_path: Path) -> None:
    fleet = Fleet(stores, tmp_path / "repository", **ACKED)
    with ExitStack() as held:
        for store in stores:
            held.enter_context(in_use(store))
        for number in (0, 1, 0):
            assert begun(fleet, number, "--gc-safe-point", 1).returncode == 0
    assert state_of(fleet, CHOSEN).is_live
    done = fleet.seal()
    assert done.code == 0, done.stderr
    assert figures(done.document) == FIGURES


@pytest.mark.xdist_group("object-stores")
@pytest.mark.parametrize("kind", some("gcs", soak=("s3", "azblob")))
def test_stores_coordinate_through_a_bucket_with_retention(
    stores: list[Path], kind: str, endpoints: Endpoints
) -> None:
    with keeping(kind, endpoints[kind]) as url_of:
        url = url_of("fleet", "&retain=30d")
        fleet = Fleet(stores, Path("unused"), **ACKED)
        fleet.storage = url  # type: ignore[assignment]
        fleet.parts(0, 1, 0, 1)
        done = fleet.seal()
        assert done.code == 0, done.stderr
        assert figures(done.document) == FIGURES
        assert fleet.seal().code == 2
        assert is_all_kept(url, fleet.name)


def test_interrupted_store_backup_resumes(stores: list[Path], tmp_path: Path) -> None:
    fleet = Fleet(stores, tmp_path / "repository", **ACKED)
    fleet.parts(0, 1)
    killed = beside(*_words(fleet, 0), script=_KILLED)
    assert killed.returncode == -9, killed.stderr
    assert list(fleet.folder.glob("parts/*.lock"))
    fleet.parts(0, 1)
    done = fleet.seal()
    assert done.code == 0, done.stderr
    assert figures(done.document) == FIGURES


# Killed once its state is recorded, before any range is read.
_KILLED = """
import os, signal, sys
from bkctl.backup.parts import part
def kill(*given):
    os.kill(os.getpid(), signal.SIGKILL)
part.run_plan = kill
from bkctl.cli import app
app(sys.argv[1:])
"""


def _words(fleet: Fleet, number: int) -> list[object]:
    return [
        *("backup", "--part", "--db", fleet.stores[number], "--region-map", "store"),
        *("--storage", fleet.storage, "--name", fleet.name, *fleet.options),
    ]


def test_suggested_commands_run_as_printed(stores: list[Path], tmp_path: Path) -> None:
    fleet = Fleet(stores, tmp_path / "my repository", compression="lz4", **ACKED)
    fleet.parts(1, 0)
    for _ in range(4):
        done = fleet.seal()
        if done.code == 0:
            break
        for remedy in done.document["remedies"]:
            _, *words = shlex.split(remedy.partition("): ")[2])
            assert beside(*words).returncode == 0
    assert figures(done.document) == FIGURES
