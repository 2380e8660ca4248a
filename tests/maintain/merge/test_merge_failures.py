"""Tests that refused, interrupted and corrupt merges report clear errors and clean up."""

from __future__ import annotations

import hashlib
import json
import os
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from bkctl.errors import UsageError
from bkctl.maintain.merge.merge import MergeRequest, merge, plan_merge
from bkctl.regions.region_map import RegionMap
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backupmeta.meta import encode_meta
from bkctl.storage.base import Storage
from bkctl.storage.local import LocalStorage
from bkctl.storage.url import parse_storage
from examples.tikv_store import TikvStore
from tests.maintain.merge.chains import (
    END,
    WEEK,
    generated_chain,
    merged,
    report_of,
    sums,
)
from tests.regions.maps import ON_STORE_4, txn_region
from tests.sst.mutations import without_properties
from tests.support.generated_stores import generated_stores
from tests.support.handmade_backups import check_all, existing
from tests.support.oracles import read_oracle
from tests.support.real_stores import raw_backup
from tests.support.restore.directories import fingerprint
from tests.support.soak import some
from tests.support.take_backup import Quiet, backup, files_of


@pytest.fixture(scope="module")
def made_chain(tmp_path_factory: pytest.TempPathFactory) -> Path:
    repository = tmp_path_factory.mktemp("chain") / "repo"
    generated_chain("mvcc-short", repository, cuts=[0, *WEEK[5:]])
    return repository


@pytest.fixture
def repository(made_chain: Path, tmp_path: Path) -> Path:
    """A full backup and two incrementals, b0 to b2."""
    return shutil.copytree(made_chain, tmp_path / "repo")


def damage_flip(path: Path) -> None:
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 1
    path.write_bytes(data)


def damage_cut(path: Path) -> None:
    os.truncate(path, path.stat().st_size - 1)


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("victim", "damage", "told"),
    some(
        ("b0", damage_flip, "SHA-256"),
        ("b2", damage_cut, "bytes, backupmeta says"),
        ("b2", Path.unlink, "is missing"),
        soak=(
            ("b2", damage_flip, "SHA-256"),
            ("b0", damage_cut, "bytes, backupmeta says"),
            ("b0", Path.unlink, "is missing"),
        ),
    ),
)
def test_corruption_is_reported_by_file_name_and_the_merge_is_not_published(
    victim: str, damage: Callable[[Path], None], told: str, repository: Path
) -> None:
    path = min((repository / victim).glob("*.sst"))
    damage(path)
    result = merged(repository, name="m")
    if result.report is None:
        messages = [str(finding) for finding in result.chain.findings]
    else:
        assert result.report.status in ("failed", "partial")
        messages = [error.message for error in result.report.errors]
        assert {error.kind for error in result.report.errors} == {"corruption"}
    assert all(f"{victim}/{path.name}" in message and told in message for message in messages)
    assert messages
    assert not (repository / "m" / "backupmeta").exists()
    assert set(repository.rglob(".bkctl*")) <= {repository / ".bkctl-cache"}


def test_a_file_that_would_crash_rocksdb_is_reported_by_name(repository: Path) -> None:
    path = min((repository / "b2").glob("*.sst"))
    path.write_bytes(hostile := without_properties())
    backup_dir = existing(repository, "b2")
    meta = backup_dir.read_meta()
    described = [
        replace(file, sha256=hashlib.sha256(hostile).digest(), size=len(hostile))
        if file.name == path.name
        else file
        for file in meta.files
    ]
    whole = replace(meta, files=tuple(described), backup_size=sum(f.size for f in described))
    (repository / "b2" / "backupmeta").write_bytes(encode_meta(whole))
    (repository / "b2" / "report.json").unlink()
    report = merged(repository, chain="b2", name="m").report
    assert report is not None
    assert report.errors
    for error in report.errors:
        assert error.kind == "corruption"
        assert f"b2/{path.name}: " in error.message
        assert "rocksdb.properties" in error.message


@pytest.mark.thorough
def test_a_merge_resumes_after_a_corrupt_file_is_repaired(repository: Path) -> None:
    path = max((repository / "b2").glob("*.sst"))
    data = path.read_bytes()
    damage_flip(path)
    assert merged(repository, name="m").report is not None
    path.write_bytes(data)
    report = report_of(merged(repository, name="m", resume=True))
    line = read_oracle(generated_stores() / "mvcc-short.oracle")[3]
    assert sums(report) == (line.kvs, line.bytes, line.crc64xor)
    assert check_all(repository, "m") == []


@pytest.mark.thorough
def test_a_cancelled_merge_is_not_published_and_resumes_without_repeating_work(
    repository: Path,
) -> None:
    told: list[str] = []
    request = MergeRequest(parse_storage(str(repository)), name="m")
    result = merge(request, Quiet(told.append), lambda: "range_done" in told)
    assert result.report is not None
    assert result.report.status == "cancelled"
    assert set(repository.rglob(".bkctl*")) <= {repository / ".bkctl-cache"}
    done = {path.name for path in (repository / "m").glob("*.sst")}
    assert done
    report = report_of(merged(repository, name="m", resume=True))
    assert report.resumed == result.report.ranges.done
    assert done <= {file.name for file in files_of(repository, "m")}
    assert check_all(repository, "m") == []


def abandon(repository: Path, pid: int, host: str | None = None) -> None:
    """Make the in-progress marker of the merge `m` name the process `pid` on `host`."""
    path = repository / "m" / "backup.lock"
    claim = json.loads(path.read_text())
    claim |= {"pid": pid, "host": host or claim["host"]}
    path.write_text(json.dumps(claim))


def test_a_merge_resumes_automatically_only_if_its_process_is_known_to_be_dead(
    repository: Path,
) -> None:
    request = MergeRequest(parse_storage(str(repository)), name="m")
    merge(request, Quiet(), lambda: True)
    with pytest.raises(UsageError, match="--resume"):
        merge(request, Quiet())
    dead = os.posix_spawn("/bin/true", ["true"], {})
    os.waitpid(dead, 0)
    abandon(repository, dead, "elsewhere")
    with pytest.raises(UsageError, match="--resume"):
        merge(request, Quiet())
    claim = json.loads((repository / "m" / "backup.lock").read_text())
    assert claim["pid"] == dead


def test_a_merge_does_not_resume_after_a_source_backup_was_replaced(repository: Path) -> None:
    merge(MergeRequest(parse_storage(str(repository)), name="m"), Quiet(), lambda: True)
    shutil.rmtree(repository / "b2")
    store = generated_stores() / "mvcc-short"
    backup(store, repository, start_ts=WEEK[-2], end_ts=END, name="b2")
    with pytest.raises(UsageError, match="a source backup was replaced"):
        merged(repository, name="m", resume=True)


def test_a_merge_that_died_on_this_machine_is_resumed(repository: Path) -> None:
    request = MergeRequest(parse_storage(str(repository)), name="m")
    merge(request, Quiet(), lambda: True)
    dead = os.posix_spawn("/bin/true", ["true"], {})
    os.waitpid(dead, 0)
    abandon(repository, dead)
    with pytest.raises(UsageError, match="unfinished"):
        merged(repository, chain="b1", name="m")
    report_of(merged(repository, name="m"))


def test_a_chain_of_one_backup_needs_no_merge(tmp_path: Path) -> None:
    generated_chain("mvcc-short", tmp_path / "repo", cuts=[0, END])
    result = merged(tmp_path / "repo", name="m")
    assert (result.report, result.chain.findings) == (None, ())
    assert not (tmp_path / "repo" / "m").exists()


@pytest.mark.thorough
def test_planning_a_merge_changes_nothing(repository: Path) -> None:
    before = fingerprint(repository)
    result = plan_merge(MergeRequest(parse_storage(str(repository))))
    assert result.chain.names == ("b0", "b1", "b2")
    assert len(result.chain.ranges) == 8
    assert fingerprint(repository) == before


def small_chain(repository: Path, work: Path, maps: list[RegionMap], **options: Any) -> None:
    store = work / "store"
    with TikvStore(store) as tikv:
        for number, key in enumerate([b"a", b"m", b"z"] * len(maps)):
            tikv.must_prewrite_put(key, b"v", key, number * 100 + 10)
            tikv.must_commit(key, number * 100 + 10, number * 100 + 20)
    for number, region_map in enumerate(maps):
        backup(
            store,
            repository,
            start_ts=number * 300,
            end_ts=number * 300 + 300,
            name=f"b{number}",
            load_regions=lambda source, region_map=region_map: (region_map, []),
            allow_gaps=True,
            **options,
        )


WHOLE = RegionMap.build([txn_region(1, b"", b"h"), txn_region(2, b"h", b"")])
WITH_GAP = RegionMap.build([txn_region(1, b"", b"h")])
ELSEWHERE = RegionMap.build(
    [txn_region(1, b"", b"h"), txn_region(2, b"h", b"", peers=(ON_STORE_4,), leader=ON_STORE_4)]
)


def test_a_chain_with_keys_that_its_newest_backup_left_out_is_refused(tmp_path: Path) -> None:
    small_chain(tmp_path / "repo", tmp_path, [WHOLE, WITH_GAP])
    with pytest.raises(UsageError, match=r"left out keys 68 to .* Take a full backup"):
        merged(tmp_path / "repo", name="m", chain="b1")
    assert not (tmp_path / "repo" / "m").exists()


def test_a_chain_with_a_region_that_moved_away_is_refused(tmp_path: Path) -> None:
    small_chain(tmp_path / "repo", tmp_path, [WHOLE, ELSEWHERE])
    with pytest.raises(UsageError, match=r"left out region 2 \(leader is on store 4\), for which"):
        merged(tmp_path / "repo", name="m", chain="b1")


@pytest.mark.thorough
@pytest.mark.parametrize("first", [WITH_GAP, ELSEWHERE])
def test_keys_that_a_base_left_out_are_in_the_next_backup_in_full(
    first: RegionMap, tmp_path: Path
) -> None:
    small_chain(tmp_path / "repo", tmp_path, [first, WHOLE])
    report = report_of(merged(tmp_path / "repo", name="m", chain="b1"))
    assert (report.gaps, report.skipped, report.total_kvs) == ((), (), 3)


def test_gaps_common_to_all_backups_are_reported_again(tmp_path: Path) -> None:
    small_chain(tmp_path / "repo", tmp_path, [WITH_GAP, WITH_GAP])
    report = report_of(merged(tmp_path / "repo", name="m"))
    assert [gap.start_key for gap in report.gaps] == [b"h"]
    assert report.total_kvs == 1


def test_an_incremental_whose_base_is_gone_is_refused(repository: Path) -> None:
    (repository / "b1" / "backupmeta").unlink()
    with pytest.raises(UsageError, match="which is missing"):
        merged(repository, name="m")


def test_a_raw_backup_alone_is_not_merged() -> None:
    real = raw_backup()
    chain = plan_merge(MergeRequest(parse_storage(str(real)))).chain
    assert (len(chain.backups), chain.findings, chain.family) == (1, (), "default")


@pytest.mark.usefixtures("one_process")
def test_a_change_that_only_the_hash_reveals_fails_the_ranges_of_that_file(
    repository: Path,
) -> None:
    """A valid SST file of the same size passes every block checksum."""
    backup_dir = existing(repository, "b0")
    meta = backup_dir.read_meta()
    victim, *others = meta.files
    files = (replace(victim, sha256=bytes(32)), *others)
    encoded = encode_meta(replace(meta, files=files))
    (repository / "b0" / "backupmeta").write_bytes(encoded)
    path = repository / "b0" / "report.json"
    digest = {"backupmeta_sha256": hashlib.sha256(encoded).hexdigest()}
    path.write_text(json.dumps(json.loads(path.read_text()) | digest))
    for name in ("b1", "b2"):
        path = repository / name / "report.json"
        path.write_text(json.dumps(json.loads(path.read_text()) | {"base_sha256": ""}))
    report = merged(repository, chain="b2", name="m").report
    assert report is not None
    assert (report.ranges.done, report.ranges.failed) == (7, 1)
    assert report.errors[0].message == (
        f"b0/{victim.name}: the file's SHA-256 does not match backupmeta"
    )
    assert len(list((repository / "m").glob("*.sst"))) == report.files


def test_a_folder_that_a_killed_merge_left_is_removed(repository: Path, tmp_path: Path) -> None:
    left = tmp_path / "work" / "bkctl-merge-left0123"
    left.mkdir(parents=True)
    (left / "owner").touch()
    (left / "000012.sst").touch()
    report_of(merged(repository, name="m", work_dir=tmp_path / "work"))
    assert list((tmp_path / "work").iterdir()) == []


def test_a_missing_work_dir_gives_a_one_line_error(repository: Path, tmp_path: Path) -> None:
    with pytest.raises(Exception, match="--work-dir"):
        merged(repository, name="m", work_dir=tmp_path / "nowhere")


def test_two_concurrent_merges_create_one_backup(
    repository: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    claim = BackupDir.claim

    def claimed_before(self: BackupDir, info: bytes) -> None:
        storage: Storage = LocalStorage(repository)
        storage.create("m/backup.lock", info)
        claim(self, info)

    monkeypatch.setattr(BackupDir, "claim", claimed_before)
    with pytest.raises(UsageError, match="unfinished"):
        merged(repository, name="m")
