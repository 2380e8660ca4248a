"""A gap or damage of a log stops only its own keys, and an option gets their readable rows."""

from __future__ import annotations

import pytest

from bkctl.errors import UsageError
from bkctl.pitr.log.backup import open_log
from bkctl.pitr.replay.backup import ReplayRequest, replaying, select_keys
from bkctl.pitr.replay.range_passes import RangePasses
from bkctl.repository.backup_dir.table_scope import keys_of_ids
from bkctl.repository.read.chain_reader import BackupChoice, open_chain
from bkctl.repository.read.gate import ReadGate
from bkctl.storage.local import LocalStorage
from bkctl.storage.url import StorageSpec, open_storage
from bkctl.tidb.tablecodec import string_key
from bkctl.verdict.decision import Use, Verdict
from bkctl.verdict.kinds import Flag
from tests.support.br.table_backups import row_key
from tests.support.console import bkctl
from tests.support.pitr.scenes import END_TS, FULL, PLAIN, Scene
from tests.support.pitr.ways_out import follow

pytestmark = pytest.mark.usefixtures("one_process")


@pytest.fixture
def scene(tmp_path) -> Scene:
    """Return a scene whose log has inserted row 3 of `plain`."""
    scene = Scene(tmp_path)
    scene.log.flush()
    scene.write(PLAIN, 3, 20)
    scene.log.flush()
    return scene


def source(scene: Scene) -> tuple[object, ...]:
    return "--storage", scene.folder / "repo", "--log", scene.log.finish(END_TS)


def lose_delete(scene: Scene) -> None:
    scene.backup("later", 60, {FULL: {1: 2, 2: 2, 50: 12}, PLAIN: {1: 2, 3: 20}})


def replay(scene: Scene, verdict: Verdict, **more):
    spec = StorageSpec("local", str(scene.folder / "repo"))
    choice = BackupChoice(spec, "base", 40, gate=ReadGate(verdict))
    log = open_log(LocalStorage(scene.log.finish(END_TS)))
    return replaying(ReplayRequest(choice, select_keys(None), **more), log)


def test_a_proven_loss_is_refused_with_a_command_that_gets_the_rows(scene):
    lose_delete(scene)
    restore = "restore", *source(scene), "--at", 40, "--to"
    assert bkctl(*restore, scene.folder / "a", "--filter", "shop.full").code == 8
    outcome = follow(bkctl(*restore, scene.folder / "b"), 2)
    assert "uncertain" in outcome.stdout + outcome.stderr
    changes = "changes", *source(scene), "--start-ts", 15, "--end-ts", 40, "--filter"
    assert bkctl(*changes, "shop.full").code == 8
    assert "1 inserted" in follow(bkctl(*changes, "shop.plain"), 2).stdout


def test_get_and_scan_answer_in_a_gap(scene):
    lose_delete(scene)
    found = bkctl("get", row_key(PLAIN, 2).hex(), *source(scene), "--at", 40, "--value-only")
    assert (found.code, found.stdout) == (8, "old")
    found = bkctl("scan", "--start-key", "shop.plain", *source(scene), "--at", 40, "--json")
    assert (found.code, len(found.document["pairs"])) == (8, 3)


@pytest.mark.parametrize("use", [Use.DELIVER, Use.OVERWRITE])
def test_the_keys_of_an_allowed_gap_are_uncertain_or_omitted(scene, use):
    lose_delete(scene)
    keys = keys_of_ids([PLAIN])
    with (
        replay(scene, Verdict([Flag.ALLOW_GAPS], use)) as result,
        open_storage(result.storage) as storage,
    ):
        chain = open_chain(storage, result.name, None)
        assert bool(keys - chain.coverage.complete_keys) == (use is Use.OVERWRITE)
        assert bool(chain.uncertain(keys)) == (use is Use.DELIVER)
        assert not chain.uncertain(keys_of_ids([FULL]))


def test_a_sign_stops_an_overwrite_before_the_replay(scene, monkeypatch):
    for ts, version in (20, b"7"), (30, b"9"):
        scene.log.put(string_key(b"SchemaVersionKey"), version, ts - 1, ts)
    with replay(scene, verdict := Verdict([Flag.ALLOW_GAPS], Use.OVERWRITE)):
        assert verdict.exit_code() == 8
    monkeypatch.delattr(RangePasses, "run")
    with pytest.raises(UsageError, match="from 7 to 9"), replay(scene, Verdict(use=Use.OVERWRITE)):
        pass


def test_damage_is_skipped_by_get_and_changes(scene):
    scene.write(PLAIN, 4, 30)
    options = source(scene)
    (file,) = scene.log.folder.rglob("2-0.log")
    file.write_bytes(bytes(file.stat().st_size))
    get = "get", row_key(PLAIN, 3).hex(), *options
    assert "uncertain" in follow(bkctl(*get), 5).stderr
    outcome = follow(bkctl("changes", *options, "--start-ts", 15, "--filter", "shop.plain"), 5)
    assert ("1 inserted" in outcome.stdout, "missing or wrong" in outcome.stderr) == (True, True)


def test_a_corrupt_base_is_skipped_by_get_and_changes(scene):
    scene.write(PLAIN, 1, 30)
    scene.corrupt_base(PLAIN)
    get = "get", row_key(PLAIN, 2).hex(), *source(scene)[:2]
    assert "the key is lost" in follow(bkctl(*get), 5).stderr
    changes = "changes", *source(scene), "--start-ts", 15, "--filter", "shop.plain"
    assert "missing or wrong" in follow(bkctl(*changes), 5).stderr


def test_allow_gaps_turns_keys_that_are_not_covered_into_8(scene):
    get = "get", row_key(99, 1).hex(), *source(scene)[:2]
    assert [bkctl(*get).code, bkctl(*get, "--allow-gaps").code] == [3, 8]


@pytest.mark.parametrize("content", [b"", b"\xff" * 5])
def test_one_intact_checkpoint_suffices(scene, content):
    get = "get", row_key(PLAIN, 3).hex(), *source(scene)
    (scene.log.folder / "v1/global_checkpoint/2.ts").write_bytes(content)
    assert bkctl(*get).code == 0
    (scene.log.folder / "v1/global_checkpoint/1.ts").write_bytes(content)
    assert bkctl(*get).code == 5
