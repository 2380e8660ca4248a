from __future__ import annotations

import json
import signal
import subprocess
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pytest

from bkctl.bench.measure import CommandFailedError, Measured, run_measured
from bkctl.bench.stores import KINDS
from examples.make_store import make_store as make_sample
from tests.bench.peers import StubBkctl, write_directory_peers, write_refscan, write_script
from tests.bench.saved_results import parse_findings
from tests.conftest import SampleStore
from tests.support.console import Outcome, bkctl
from tests.support.oracles import bench_tool
from tests.support.soak import some

SMALL = ("--rows", 40, "--runs", 1, "--codec", "none", "--jobs", 1, "--progress", "none")
QUICK = (*SMALL, "--measure", "incremental,copies")


@pytest.fixture
def work(tmp_path: Path) -> Path:
    """A directory for temporary files, which must be empty in the end."""
    path = tmp_path / "work"
    path.mkdir()
    return path


@pytest.fixture
def peers(tmp_path: Path) -> Path:
    """Return an empty directory for stubs of baseline tools; it is the benchmark's entire PATH."""
    path = tmp_path / "peers"
    path.mkdir()
    return path


@pytest.fixture
def run(work: Path, peers: Path) -> Callable[..., Outcome]:
    """Return a function that runs `bkctl bench`, and asserts that no temporary files remain."""

    def call(*args: object) -> Outcome:
        outcome = bkctl("bench", "--work-dir", work, *args, env={"PATH": str(peers), "REFSCAN": ""})
        assert list(work.iterdir()) == []
        return outcome

    return call


def replace_bkctl(monkeypatch: pytest.MonkeyPatch, run: Callable[[Sequence[object]], str]) -> None:
    """Let `run` produce the output of the measured bkctl commands, with times of no meaning."""

    def measured(name: str, command: Sequence[object], *others: Any) -> Measured:
        if not name.startswith("bkctl "):
            return run_measured(name, command, *others)
        return Measured(wall=1.0, cpu=1.0, peak=10 << 20, stdout=run(command[3:]))

    monkeypatch.setattr("bkctl.bench.measure.run_measured", measured)


@pytest.fixture
def here(monkeypatch: pytest.MonkeyPatch) -> None:
    """Runs the measured bkctl commands in this process."""

    def run(arguments: Sequence[object]) -> str:
        done = bkctl(*arguments)
        if done.code:
            raise CommandFailedError(f"bkctl {arguments[0]}", done.code, done.stdout, done.stderr)
        return done.stdout

    replace_bkctl(monkeypatch, run)


@pytest.fixture
def stub(monkeypatch: pytest.MonkeyPatch) -> StubBkctl:
    """Replaces the measured bkctl commands, for tests that are not about their work."""
    found = StubBkctl()
    replace_bkctl(monkeypatch, found)
    return found


def by_tool(document: Any) -> dict[str, list[Any]]:
    found: dict[str, list[Any]] = {}
    for result in document["results"]:
        found.setdefault(result["tool"], []).append(result)
    return found


@pytest.mark.usefixtures("stub")
@pytest.mark.parametrize("words", ["cold-long,raw", "all"])
def test_kinds_of_stores_are_measured(run: Callable[..., Outcome], words: str) -> None:
    kinds = [kind for kind in KINDS if words == "all" or kind.word in words.split(",")]
    outcome = run(*QUICK, "--json", *(() if words == "all" else ("--store", words)))
    assert outcome.code == 0, outcome.stderr
    document = outcome.document
    assert [store["name"] for store in document["stores"]] == [kind.name for kind in kinds]
    assert [(each["store"], each["backup"]) for each in document["results"]] == [
        (kind.name, backup)
        for kind in kinds
        for backup in ("full", "incremental", "incremental_read_all")
        if backup == "full" or kind.word not in ("shop", "raw")
    ]
    assert document["peers"] == {}
    assert [note.split()[0] for note in document["notes"]] == ["refscan", "ldb", "tar"]
    parse_findings(document)


@pytest.mark.usefixtures("stub")
def test_baselines_run_in_the_same_rounds_outside_the_store(
    run: Callable[..., Outcome], peers: Path, tmp_path: Path
) -> None:
    write_directory_peers(peers)
    write_refscan(peers, StubBkctl.FULL, StubBkctl.INCREMENTAL)
    output = tmp_path / "bench.json"
    outcome = run(*QUICK, "--runs", 2, "--store", "short", "--output", output)
    assert outcome.code == 0, outcome.stderr
    assert "short values: 40 rows" in outcome.stdout
    assert "/refscan" in outcome.stdout
    assert "output MB" in outcome.stdout
    document = json.loads(output.read_text())
    found = by_tool(document)
    assert {tool: len(results) for tool, results in found.items()} == {
        "bkctl": 3,
        "refscan": 2,
        "ldb": 1,
        "tar": 1,
    }
    assert all(len(each["wall"]["runs"]) == 2 for each in document["results"])
    full, incremental, read_all = found["bkctl"]
    assert set(full["ratios"]) == {"refscan", "ldb", "tar"}
    assert full["ratios"]["refscan"]["seconds"]["median"] > 0
    assert full["ratios"]["ldb"]["seconds"] is None
    assert set(incremental["ratios"]) == set(read_all["ratios"]) == {"refscan"}
    assert found["refscan"][0]["seconds"]["runs"] == [0.5, 0.5]
    assert document["peers"]["tar"] == "tar, not the real one"
    assert document["notes"] == []
    assert str(tmp_path) not in output.read_text()


@pytest.mark.usefixtures("stub")
def test_a_failing_baseline_is_skipped_with_a_note(
    run: Callable[..., Outcome], peers: Path
) -> None:
    write_directory_peers(peers)
    write_script(peers / "ldb", "echo no thanks >&2; exit 7\n")
    outcome = run(*QUICK, "--store", "raw", "--json")
    assert outcome.code == 0
    assert set(by_tool(outcome.document)) == {"bkctl", "tar"}
    note = "raw: ldb is left out: ldb ended with exit code 7: no thanks"
    assert note in outcome.document["notes"]
    assert f"bkctl: {note}\n" in outcome.stderr


@pytest.mark.usefixtures("stub")
@pytest.mark.parametrize("says", ["40 4000", "40 4000 18", "nothing"])
def test_a_baseline_with_different_results_is_not_compared(
    run: Callable[..., Outcome], peers: Path, says: str
) -> None:
    write_refscan(peers, says, says)
    outcome = run(*QUICK, "--store", "short", "--json")
    assert outcome.code == 0
    assert set(by_tool(outcome.document)) == {"bkctl"}
    assert any("refscan is left out" in note for note in outcome.document["notes"])


@pytest.mark.thorough
@pytest.mark.usefixtures("here")
def test_an_existing_store_is_measured_and_only_read(
    run: Callable[..., Outcome], peers: Path, sample_store: SampleStore
) -> None:
    write_directory_peers(peers)
    (peers / "refscan").symlink_to(bench_tool("refscan"))
    before = {path.name: path.stat().st_mtime_ns for path in sample_store.path.iterdir()}
    own = ("--db", sample_store.path, "--region-map", sample_store.region_map)
    window = ("--start-ts", "2026-01-01T01:00:00Z", "--end-ts", "2026-01-01T02:00:00Z")
    outcome = run(*QUICK, *own, *window, "--json")
    assert outcome.code == 0, outcome.stderr
    found, made = by_tool(outcome.document), sample_store.made
    assert set(found) == {"bkctl", "refscan", "ldb", "tar"}
    assert [(each["store"], each["backup"], each["kvs"]) for each in found["bkctl"]] == [
        ("own store", "full", made.full_at_end.kvs),
        ("own store", "incremental", made.incremental.kvs),
        ("own store", "incremental_read_all", made.incremental.kvs),
    ]
    assert before == {path.name: path.stat().st_mtime_ns for path in sample_store.path.iterdir()}
    assert str(sample_store.path) not in outcome.stdout


@pytest.mark.thorough
@pytest.mark.usefixtures("here")
def test_every_other_command_works_on_the_generated_tables(run: Callable[..., Outcome]) -> None:
    outcome = run(*SMALL, "--store", "shop", "--rows", 300, "--json")
    assert outcome.code == 0, outcome.stderr
    (backup,) = outcome.document["results"]
    assert {each["command"]: each["kvs"] for each in outcome.document["commands"]} == {
        "restore --to": backup["kvs"],
        "verify --level deep": backup["kvs"],
        "verify --against": backup["kvs"],
        "export --format csv": 325,
        "export --format parquet": 325,
        "export --db --format parquet": 325,
        "scan --json": 100,
    }


def test_named_stores_come_first_and_only_the_first_has_other_commands(
    run: Callable[..., Outcome], stub: StubBkctl, sample_store: SampleStore
) -> None:
    own = ("--db", f"real, one={sample_store.path}", "--db", sample_store.path)
    measure = ("--measure", "export,scan", "--jobs", "2,1")
    outcome = run(*SMALL, *own, *measure, "--store", "short,own", "--json")
    document = outcome.document
    names = ["real, one", "own store 2", "short values"]
    assert [each["name"] for each in document["stores"]] == names
    assert {each["backup"] for each in document["results"]} == {"full"}
    assert [
        (each["store"], each["jobs"], each["relative_cpu"]) for each in document["commands"]
    ] == [
        *[("real, one", 2, 2.0)] * 3,
        ("real, one", 1, 4.0),
    ]
    assert document["notes"] == ["refscan is not on this machine"]
    assert str(sample_store.path) not in outcome.stdout


@pytest.mark.usefixtures("stub")
def test_all_stands_only_for_the_generated_stores(
    run: Callable[..., Outcome], sample_store: SampleStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("bkctl.bench.stores.KINDS", KINDS[-1:])
    for words, names in (("all", ["raw"]), ("own,all", ["own store", "raw"])):
        document = run(*QUICK, "--db", sample_store.path, "--store", words, "--json").document
        assert [each["name"] for each in document["stores"]] == names


def test_a_failing_command_is_left_out_with_a_note_that_has_no_path(
    run: Callable[..., Outcome], stub: StubBkctl
) -> None:
    stub.exit_codes["restore"], stub.tables = 1, []
    outcome = run(
        *SMALL, "--store", "raw", "--measure", "restore,export,scan", "--runs", 2, "--json"
    )
    assert [each["command"] for each in outcome.document["commands"]] == ["scan --json"]
    assert outcome.document["notes"][1:] == [
        "raw: export is left out: the store has no TiDB tables",
        "raw: restore --to is left out: bkctl restore ended with exit code 1: "
        "cannot use WORK_DIR/backup",
    ]


def test_a_backup_that_fails_verification_is_an_error(
    run: Callable[..., Outcome], stub: StubBkctl
) -> None:
    stub.exit_codes["verify"] = 5
    outcome = run(*SMALL, "--store", "raw")
    assert outcome.code == 1
    assert "verify --level deep rejected the backup of raw" in outcome.stderr


def test_the_inputs_of_every_measured_run_are_evicted(
    run: Callable[..., Outcome], stub: StubBkctl, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("bkctl.bench.run.evict", lambda path: stub.calls.append([f"-{path.name}"]))
    outcome = run(*SMALL, "--store", "raw", "--measure", "scan", "--from-disk")
    assert "with a cold page cache" in outcome.stdout
    steps = " ".join(call[0] for call in stub.calls)
    assert steps == "ranges backup show -raw -run backup -raw -backup scan"


@pytest.mark.usefixtures("stub")
def test_a_store_in_use_is_not_evicted(
    run: Callable[..., Outcome], sample_store: SampleStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("bkctl.bench.run.is_in_use", lambda path: path == sample_store.path)
    outcome = run(*QUICK, "--db", sample_store.path, "--from-disk")
    assert outcome.code == 2
    assert "the store is in use" in outcome.stderr


@pytest.mark.thorough
@pytest.mark.usefixtures("here")
def test_a_store_whose_backup_fails_is_an_error(
    run: Callable[..., Outcome], tmp_path: Path
) -> None:
    path = tmp_path / "locked"
    make_sample(path, 200, 7, is_locked=True)
    own = ("--db", path, "--region-map", f"{path}.regions.json")
    outcome = run(*QUICK, *own, "--end-ts", "2026-01-01T02:00:00Z")
    assert outcome.code == 1
    first, last = outcome.stderr.splitlines()
    assert first.startswith(f"bkctl: measuring only the store {path}")
    assert last.startswith(
        "bkctl: the benchmark stopped because own store cannot be backed up: Region "
    )
    assert "key_is_locked: " in last


@pytest.mark.thorough
@pytest.mark.usefixtures("here")
def test_a_damaged_store_is_an_error(
    run: Callable[..., Outcome], sample_store: SampleStore, flip_bytes: Callable[..., None]
) -> None:
    for file in sample_store.path.glob("*.sst"):
        flip_bytes(file, 20, 4)
    own = ("--db", sample_store.path, "--region-map", sample_store.region_map)
    outcome = run(*QUICK, *own, "--end-ts", "2026-01-01T01:00:00Z")
    assert outcome.code == 1
    last = outcome.stderr.splitlines()[-1]
    assert last.startswith("bkctl: ")
    assert str(sample_store.path) in last


@pytest.mark.parametrize(
    ("args", "says"),
    [
        (["--store", "shorts"], "--store shorts: unknown value; choose from shop, short"),
        (["--store", ""], "--store is empty"),
        (["--codec", "gzip"], "--codec gzip: unknown value; choose from zstd"),
        (["--jobs", "1,x"], "--jobs 1,x is invalid; specify a comma-separated list"),
        (["--jobs", "0"], "--jobs 0 is invalid; specify a comma-separated list"),
        (["--store", "own"], "--db is missing"),
        (["--measure", "speed"], "--measure speed: unknown value; choose from full"),
        (["--db", "a=/x", "--db", "a=/y"], "--db a=/y: another store is called a"),
        (["--db", "/nonexistent", "--region-map", "none"], "/nonexistent: no such directory"),
        (["--output", "/nonexistent/x"], "/nonexistent/x: cannot be written"),
        (
            ["--cf", "default", "--db", "/x", "--region-map", "none"],
            "--cf default applies only to RawKV",
        ),
    ],
)
def test_bad_input_is_one_line(run: Callable[..., Outcome], args: list[str], says: str) -> None:
    outcome = run(*args, "--progress", "none")
    assert outcome.code == 2
    last = outcome.stderr.splitlines()[-1]
    assert last.startswith(f"bkctl: {says}"), outcome.stderr


def test_an_invalid_refscan_program(work: Path) -> None:
    outcome = bkctl("bench", *QUICK, "--work-dir", work, env={"REFSCAN": "/nonexistent"})
    assert (outcome.code, outcome.stderr) == (
        2,
        "bkctl: REFSCAN=/nonexistent is not an executable program. "
        "This environment variable names the refscan tool that bkctl is benchmarked against; "
        "correct it or unset it\n",
    )


def test_no_place_for_temporary_files(tmp_path: Path) -> None:
    outcome = bkctl("bench", *QUICK, "--work-dir", tmp_path / "nonesuch")
    assert outcome.code == 1
    assert outcome.stderr.endswith(
        "Set TMPDIR or --work-dir to a writable directory with free space\n"
    )


@pytest.mark.usefixtures("stub")
def test_stores_are_kept_where_asked(work: Path, peers: Path) -> None:
    outcome = bkctl(
        "bench",
        *QUICK,
        "--store",
        "raw",
        "--keep",
        "--work-dir",
        work,
        env={"PATH": str(peers), "REFSCAN": ""},
    )
    assert outcome.code == 0
    (folder,) = work.iterdir()
    assert f"the stores are kept in {folder}" in outcome.stderr
    assert (folder / "raw" / "CURRENT").exists()
    assert (folder / "raw.regions.json").exists()


@pytest.mark.usefixtures("stub")
def test_progress_in_lines(work: Path, peers: Path) -> None:
    outcome = bkctl(
        "bench",
        *QUICK,
        "--store",
        "raw",
        "--work-dir",
        work,
        "--progress",
        "plain",
        env={"PATH": str(peers), "REFSCAN": ""},
    )
    assert "raw: making 40 rows (step 1 of 1)\n" in outcome.stderr
    assert "raw: once to warm up (step 1 of 1)\n" in outcome.stderr


@pytest.mark.usefixtures("stub")
def test_progress_on_a_terminal(work: Path, peers: Path) -> None:
    outcome = bkctl(
        "bench",
        *QUICK,
        "--store",
        "raw",
        "--work-dir",
        work,
        "--progress",
        "rich",
        env={"PATH": str(peers), "REFSCAN": "", "TERM": "xterm"},
    )
    assert outcome.code == 0
    assert "raw: making 40 rows" in outcome.stderr


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("signum", "code"), some((signal.SIGINT, 130), soak=((signal.SIGTERM, 143),))
)
def test_an_interrupt_leaves_no_process_and_no_file(work: Path, signum: int, code: int) -> None:
    command = [sys.executable, "-m", "bkctl", "bench", "--store", "raw", "--progress", "plain"]
    running = subprocess.Popen(
        [*command, "--rows", "1000", "--runs", "1000", "--work-dir", str(work)],
        stdout=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
        text=True,
    )
    assert running.stderr is not None
    for line in running.stderr:
        if "warm up" in line:
            break
    running.send_signal(signum)
    # All that it started write to this, too: its end is the end of them all.
    assert running.stderr.read().endswith("bkctl: interrupted\n")
    assert running.wait() == code
    assert list(work.iterdir()) == []
