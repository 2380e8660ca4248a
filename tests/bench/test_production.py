from __future__ import annotations

import json
import random
import shutil
import statistics
from pathlib import Path

import numpy as np
import pytest
from msgspec.structs import astuple, replace
from rocksdict import Options, Rdict

from bkctl.bench.measure import Measured
from bkctl.bench.stores import END_TS
from bkctl.codec.proto import eraftpb_pb2, raft_cmdpb_pb2
from bkctl.codec.varint import decode_uvarint, encode_uvarint
from bkctl.errors import BkctlError, StorageError, UsageError
from bkctl.store.build.create import TIKV_FAMILIES
from bkctl.store.format.wal_batch import puts
from tests.bench.peers import write_script
from tests.bench.production import raft_files
from tests.bench.production.__main__ import main
from tests.bench.production.generate import make_production_store
from tests.bench.production.results import parse_production
from tests.bench.production.shape import FULL_ROWS, GeneratedFacts, StoreShape, description_of
from tests.bench.production.stencil import INDEXES, FieldEncoding, Stencil, StencilField
from tests.bench.production.steps import PeakSpace, production_steps
from tests.bench.production.tables import make_regions
from tests.bench.production.workload import Workload
from tests.support.console import bkctl

SHAPE = StoreShape.of(1)


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("production") / "store"
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(raft_files, "FILE_SIZE", 256 << 10)
        make_production_store(SHAPE, END_TS, path)
    return path


@pytest.fixture
def facts(store: Path) -> GeneratedFacts:
    found = description_of(store)
    assert found is not None
    return found


def test_fields_are_rendered_as_the_scalar_encoders_would() -> None:
    rng, stencil = random.Random(1), Stencil()
    stencil.add(
        [
            b"a",
            StencilField(FieldEncoding.INDEX, 0, -1),
            StencilField(FieldEncoding.TSO, 1, 5),
            b"b",
        ]
    )
    stencil.add([])
    stencil.add(
        [
            StencilField(form, 1, 0)
            for form in (FieldEncoding.LITTLE, FieldEncoding.BIG, FieldEncoding.DESCENDING)
        ]
    )
    for _ in range(50):
        index, ts = rng.choice(INDEXES[1:]), rng.randrange(1 << 56, 1 << 62)
        assert stencil.render(np.array([index, ts])) == [
            b"a" + encode_uvarint(index - 1) + encode_uvarint(ts + 5) + b"b",
            b"",
            ts.to_bytes(8, "little") + ts.to_bytes(8, "big") + (~ts % 2**64).to_bytes(8, "big"),
        ]


def test_sizes_are_proportional_to_the_rows(facts: GeneratedFacts) -> None:
    assert StoreShape.of(FULL_ROWS) == StoreShape(
        128 << 20, 20_000, 4 << 30, 10 << 30, 30_000, 20_000
    )
    assert StoreShape.of(FULL_ROWS // 4) == StoreShape(
        32 << 20, 5000, 1 << 30, 10 << 28, 7500, 5000
    )
    assert astuple(facts.shape) == pytest.approx(astuple(SHAPE), rel=0.25)
    assert 0 < facts.unflushed < facts.shape.wal / 2


def test_batches_are_as_small_as_real_ones() -> None:
    rng = random.Random(2)
    busy = [region for region in make_regions(StoreShape.of(200_000), rng) if region.is_busy]
    workload = Workload(busy, rng)
    workload.update(1 << 20)
    counters = np.full(2 + 2 * len(busy), INDEXES.start + 1)
    blocks = zip(workload.entries.render(counters), workload.items.render(counters), strict=True)
    raft = list(map(len, raft_files.stored(blocks, 1)))
    wal = list(map(len, workload.wal.render(counters)))
    assert statistics.median(raft) < 420
    assert 480 < statistics.mean(raft) < 1600
    assert statistics.median(wal) < 420
    assert 1000 < statistics.mean(wal) < 3000


def test_the_raft_entries_hold_the_puts_of_the_wal() -> None:
    rng = random.Random(4)
    busy = [region for region in make_regions(SHAPE, rng) if region.is_busy]
    workload = Workload(busy, rng)
    workload.update(256 << 10)
    counters = np.array([END_TS, 1, *[INDEXES.start] * 2 * len(busy)])
    logged, compactions = [], 0
    for block in workload.entries.render(counters):
        # Each entry has three fields: its term, its index and its data.
        pos = 0
        while pos < len(block):
            size, start = decode_uvarint(block, pos + 8)
            entry, pos = eraftpb_pb2.Entry.FromString(block[pos : start + size]), start + size
            command = raft_cmdpb_pb2.RaftCmdRequest.FromString(entry.data)
            compactions += command.admin_request.compact_log.compact_index == entry.index - 1
            logged += [
                (TIKV_FAMILIES.index(each.put.cf or "default"), b"z" + each.put.key, each.put.value)
                for each in command.requests
                if each.cmd_type == raft_cmdpb_pb2.Put
            ]
    written = [put for batch in workload.wal.render(counters) for put in puts(batch)]
    assert logged == [put for put in written if TIKV_FAMILIES[put[0]] != "raft"]
    assert {put[0] for put in logged} == {0, 1, 2}
    assert compactions > 0


def test_rocksdb_opens_the_store_and_no_lock_is_left(store: Path, tmp_path: Path) -> None:
    copy = shutil.copytree(store / "db", tmp_path / "db")
    families = {name: Options(raw_mode=True) for name in TIKV_FAMILIES}
    db = Rdict(str(copy), Options(raw_mode=True), column_families=families)
    counts = {name: len(list(db.get_column_family(name).keys())) for name in ("lock", "raft")}
    db.close()
    assert counts == {"lock": 0, "raft": 2 * SHAPE.regions}


@pytest.mark.thorough
def test_some_rows_are_only_in_the_raft_log(store: Path, facts: GeneratedFacts) -> None:
    assert len(list(store.glob("raft-engine/*.raftlog"))) > 1
    opening = production_steps(store, facts, 1, None)[0]
    whole = bkctl(*opening.arguments, "--json")
    assert opening.answer(whole.document) == facts.table_content
    applied = bkctl(*opening.arguments, "--json", "--raft-log", "ignore")
    assert applied.document["total_kvs"] < facts.table_content.kvs


@pytest.mark.thorough
def test_a_new_store_is_measured_and_compared_with_a_baseline(tmp_path, monkeypatch, capsys):
    older = write_script(tmp_path / "older", "echo bkctl 0.1.0\n")

    def measured(name, command, *others):
        is_baseline = command[0] == older
        done = bkctl(*command[1 if is_baseline else 3 :])
        assert done.code == 0, done.stderr
        return Measured(1.0, 8.0 if is_baseline else 2.0, 10 << 20, done.stdout)

    monkeypatch.setattr("bkctl.bench.measure.run_measured", measured)
    store, output = tmp_path / "stores" / "new", tmp_path / "results.json"
    options = "--rows", 1, "--runs", 1, "--jobs", 1, "--baseline", older, "--output", output
    main([str(each) for each in (store, *options)])
    document = json.loads(output.read_text())
    assert [(s["step"], s["tool"], s["relative_cpu"]) for s in document["steps"]] == [
        ("opening", "bkctl", 0.25),
        ("opening", "baseline", None),
        ("full backup", "bkctl", None),
        ("export of one table", "bkctl", None),
    ]
    findings, printed = parse_production(document), capsys.readouterr().out
    assert findings.shape == description_of(store).shape
    assert printed == findings.markdown()
    assert "| opening | baseline: bkctl 0.1.0 | 1 | 8.0 | 1.0 | 10 |" in printed
    assert list(store.parent.iterdir()) == [store]


def test_another_directory_is_not_taken_for_a_generated_store(tmp_path, capsys):
    with pytest.raises(SystemExit, match="2"):
        main([str(tmp_path)])
    assert "is not a completely generated store" in capsys.readouterr().err


def test_a_wrong_answer_stops_the_benchmark(
    store: Path, facts: GeneratedFacts, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    wrong = replace(facts.content, crc64xor=facts.content.crc64xor ^ 1)
    report = {"total_kvs": wrong.kvs, "total_bytes": wrong.size, "crc64xor": f"{wrong.crc64xor:x}"}
    monkeypatch.setattr(
        "bkctl.bench.measure.run_measured", lambda *_: Measured(1, 1, 1, json.dumps(report))
    )
    with pytest.raises(BkctlError, match="full backup by bkctl gave a wrong answer"):
        production_steps(store, facts, 1, None)[1].run(tmp_path)


def test_the_peak_space_counts_each_file_once_and_no_link(tmp_path: Path, store: Path) -> None:
    file = tmp_path / "a" / "file"
    file.parent.mkdir()
    file.write_bytes(random.Random(3).randbytes(1 << 20))
    (tmp_path / "same").hardlink_to(file)
    (tmp_path / "link").symlink_to(store)
    with PeakSpace(tmp_path) as space:
        space.sample()
        shutil.rmtree(file.parent)
        (tmp_path / "same").unlink()
    assert 1 << 20 <= space.peak < 3 << 19


def test_a_directory_that_cannot_be_created_is_an_error(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(StorageError, match="cannot generate the store"):
        make_production_store(SHAPE, END_TS, tmp_path / "file" / "store")


def test_an_invalid_description_is_refused(tmp_path: Path) -> None:
    assert description_of(tmp_path) is None
    (tmp_path / "bkctl-bench.json").write_text("{}")
    with pytest.raises(UsageError, match="generate the store again"):
        description_of(tmp_path)
