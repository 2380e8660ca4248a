from __future__ import annotations

from collections.abc import Callable

import pytest

from bkctl.codec.proto import backup_pb2
from tests.support.br.rules import problems_of
from tests.support.oracles import require_shared


def test_what_br_wrote_breaks_none_of_its_rules() -> None:
    folder = require_shared() / "br-raw-v5.2.1"
    sizes = {path.name: path.stat().st_size for path in folder.iterdir()}
    assert problems_of((folder / "backupmeta").read_bytes(), sizes) == []


def a_file(start: bytes, end: bytes, cf: str = "write") -> backup_pb2.File:
    name = f"1_2_3_{start.hex()}_4_{cf}.sst"
    return backup_pb2.File(name=name, start_key=start, end_key=end, cf=cf, size=7)


def an_archive() -> backup_pb2.BackupMeta:
    files = [a_file(b"", b"k"), a_file(b"", b"k", "default"), a_file(b"k", b"z")]
    return backup_pb2.BackupMeta(is_txn_kv=True, files=files, ddls=b"[]")


def problems(meta: backup_pb2.BackupMeta) -> list[str]:
    return problems_of(meta.SerializeToString(), {file.name: 7 for file in meta.files})


def test_an_archive_that_br_takes() -> None:
    assert problems(an_archive()) == []


def renamed(meta: backup_pb2.BackupMeta) -> None:
    meta.files[0].name = "1_2_3_default_4_write.sst"


BREAKS: dict[str, Callable[[backup_pb2.BackupMeta], object]] = {
    "neither raw nor transactional": lambda meta: meta.ClearField("is_txn_kv"),
    "has an index": lambda meta: meta.file_index.SetInParent(),
    "does not parse": lambda meta: setattr(meta, "cluster_version", "v7.5"),
    "br takes it for": renamed,
    "end at different keys": lambda meta: setattr(meta.files[1], "end_key", b"j"),
    "more than one file": lambda meta: meta.files.append(a_file(b"k", b"z")),
    "ranges overlap": lambda meta: meta.files.append(a_file(b"l", b"m")),
    "has no end": lambda meta: meta.files[2].ClearField("end_key"),
    "not 8": lambda meta: setattr(meta.files[2], "size", 8),
}


@pytest.mark.parametrize("told", BREAKS)
def test_each_rule_is_held(told: str) -> None:
    meta = an_archive()
    BREAKS[told](meta)
    assert any(told in problem for problem in problems(meta))


def test_a_raw_range_that_lacks_a_file() -> None:
    meta = an_archive()
    del meta.files[0]
    meta.is_txn_kv, meta.is_raw_kv = False, True
    meta.files[1].cf, meta.files[1].name = "default", "1_2_3_6b_4_default.sst"
    meta.raw_ranges.add(end_key=b"z", cf="default")
    assert problems(meta) == []
    meta.raw_ranges[0].end_key = b"k"
    assert any("does not find it" in problem for problem in problems(meta))
