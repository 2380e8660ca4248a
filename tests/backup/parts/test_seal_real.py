"""Test that sealed per-store backups of a real cluster match a backup of all stores at once."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.backup.parts.commands import Fleet, content
from tests.backup.parts.conftest import FIRST_ID, SECOND_ID, STALE_ID
from tests.support.backup.real_parts import figures, options_of, window_of
from tests.support.real_stores import unpack
from tests.support.soak import some
from tests.support.system.power_loss import cut

pytestmark = pytest.mark.thorough


@pytest.mark.parametrize(
    "name", some("inc13", soak=("acked", "full1", "full2", "full3", "inc12", "mid"))
)
def test_sealed_backups_match_those_of_tikv(stores: list[Path], tmp_path: Path, name: str) -> None:
    window = window_of(name)
    fleet = Fleet(stores, tmp_path / "repository", name=name, **options_of(window))
    fleet.parts(0, 1, 2, 0)
    done = fleet.seal()
    assert done.code == 0, done.stderr
    report = done.document
    assert figures(report) == figures(window)
    together = fleet.together(0, 1, 2)
    assert content(report) == content(together)
    assert [part["store_id"] for part in report["parts"]] == [STALE_ID, FIRST_ID, SECOND_ID]
    assert {each["region_id"]: each["why"] for each in report["replicas"]} == {
        each["region_id"]: each["why"] for each in together["replicas"]
    }
    assert not list(fleet.folder.glob("parts*/**/*.*"))
    assert {path.name for path in fleet.folder.glob("*.sst")} == set(_files(fleet))


def _files(fleet: Fleet) -> list[str]:
    from bkctl.repository.backup_dir.directory import BackupDir
    from bkctl.storage.url import open_storage, parse_storage

    with open_storage(parse_storage(str(fleet.storage))) as storage:
        return [file.name for file in BackupDir(storage, fleet.name).read_meta().files]


def test_two_stores_have_all_acknowledged_writes_after_power_loss(tmp_path: Path) -> None:
    stores = unpack("dead3", tmp_path)
    cut(stores[0] / "db/000018.log", 998_903)
    cut(stores[1] / "db/000018.log", 125_820)
    fleet = Fleet(stores, tmp_path / "repository", **options_of(window_of("acked", "dead3")))
    fleet.parts(1, 0, 1)
    done = fleet.seal()
    assert done.code == 0, done.stderr
    assert figures(done.document) == (600, 146_700, f"{2079901543250119461:016x}")


def test_one_store_alone_is_refused_with_the_remedy(tmp_path: Path) -> None:
    stores = unpack("dead3", tmp_path)
    fleet = Fleet(stores, tmp_path / "repository", **options_of(window_of("acked", "dead3")))
    fleet.parts(2)
    done = fleet.seal()
    assert done.code == 3
    assert not (fleet.folder / "backupmeta").exists()
    assert {error["kind"] for error in done.document["errors"]} == {"not_leader"}
    assert "1 of the Region's 3 voters are available" in done.document["errors"][0]["message"]
    assert [remedy.partition(" backup")[0] for remedy in done.document["remedies"]] == [
        "on the machine of store 2: bkctl",
        "on the machine of store 3: bkctl",
    ]
    # Both of what is asked for make a majority with it.
    fleet.parts(1, 0)
    again = fleet.seal()
    assert again.code == 3
    assert all("its machine" not in remedy for remedy in again.document["remedies"])
    fleet.parts(2, 0)
    assert fleet.seal().code == 0


def test_regions_without_a_quorum_are_reported(stores: list[Path], tmp_path: Path) -> None:
    options = options_of(window_of("acked"))
    fleet = Fleet(stores, tmp_path / "repository", allow_minority=True, **options)
    fleet.parts(2)
    done = fleet.seal()
    assert done.code == 7, done.stderr
    together = fleet.together(2)
    assert figures(done.document) == figures(together)
    assert done.document["minority"] == together["minority"]
