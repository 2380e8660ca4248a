"""Test the output and exit codes of `bkctl verify`."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from examples.make_store import END_TS, MID_TS
from examples.tikv_store import TikvStore
from tests.clients.fake_pd import answering, fake_pd
from tests.conftest import SampleStore
from tests.support.backup_schedule import by_timestamps
from tests.support.console import Outcome, bkctl, process
from tests.support.real_stores import raw_backup
from tests.support.soak import IS_SOAK
from tests.support.take_backup import backup
from tests.verify.against.chains import Chain

pytestmark = pytest.mark.thorough


def verify(*args: object) -> Outcome:
    return bkctl("verify", "--progress", "none", "--jobs", 1, *args)


@pytest.fixture(scope="module")
def made(_made_once: SampleStore, tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("verify") / "repo"
    for name, end_ts in (("mid", MID_TS), ("end", END_TS)):
        backup(_made_once.path, path, end_ts=end_ts, name=name)
    return path


@pytest.fixture
def repository(made: Path, tmp_path: Path) -> Path:
    """A repository with the backups `mid` and then `end` of the sample store."""
    return Path(shutil.copytree(made, tmp_path / "repo"))


def damage(repository: Path, name: str = "end") -> str:
    """Flip a bit in an SST file of the backup `name`, and return the file's name."""
    path = max((repository / name).glob("*.sst"))
    content = bytearray(path.read_bytes())
    content[30] ^= 1
    path.write_bytes(content)
    return path.name


def test_the_newest_backup_is_verified_by_hash(repository: Path) -> None:
    done = verify("--storage", repository)
    assert done.code == 0
    assert done.stdout.startswith("end: valid (level sha256, ")


@pytest.mark.parametrize("level", ["size", "sha256", "deep"])
def test_the_json_document(level: str, repository: Path) -> None:
    done = verify("mid", "--storage", repository, "--level", level, "--json")
    document = done.document
    files = list((repository / "mid").glob("*.sst"))
    size = sum(path.stat().st_size for path in files)
    assert done.code == 0
    assert isinstance(document.pop("seconds"), float)
    assert document == {
        "name": "mid",
        "level": level,
        "status": "ok",
        "files": len(files),
        "checked_bytes": 0 if level == "size" else size,
        "damages": [],
    }


def test_exactly_one_of_seven_subsets_finds_the_corruption(
    repository: Path,
) -> None:
    name = damage(repository)
    files, codes = 0, []
    for part in range(1, 8):
        done = verify("end", "--storage", repository, "--subset", f"{part}/7", "--json")
        assert done.document["subset"]["part"] == f"{part}/7"
        assert [each["file"] for each in done.document["damages"]] == [name] * (done.code == 5)
        files += done.document["subset"]["files"]
        codes.append(done.code)
    assert (sorted(codes), files) == ([0] * 6 + [5], done.document["files"])
    shown = verify("mid", "--storage", repository, "--subset", "100%").stdout
    assert shown.startswith("mid: valid in the subset that was read (level sha256, ")
    assert " of them read (--subset 100% from 0% on), " in shown


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (("--subset", "8/7"), "--subset: invalid subset '8/7'"),
        (("--subset", "1/7", "--level", "size"), "--level size reads no file"),
        (("--subset", "1/7", "--against", "."), "--against compares all keys"),
    ],
)
def test_invalid_subsets_are_refused(options: tuple[str, ...], message: str) -> None:
    done = verify("--storage", ".", *options)
    assert (done.code, message in done.stderr) == (2, True)


def test_damage_is_listed_and_is_exit_code_5(repository: Path) -> None:
    name = damage(repository)
    shown = verify("--storage", repository, "--level", "deep")
    assert shown.code == 5
    assert (
        f"  {name}: at offset 0: the SST file is corrupt: the block's checksum is " in shown.stdout
    )
    assert f"  {name}: the file's SHA-256 does not match backupmeta\n" in shown.stdout
    told = verify("--storage", repository, "--level", "deep", "--json")
    assert told.code == 5
    document = told.document
    assert document["status"] == "damaged"
    assert [sorted(entry) for entry in document["damages"]] == [
        ["file", "offset", "what"] for _ in document["damages"]
    ]
    assert (document["damages"][0]["file"], document["damages"][0]["offset"]) == (name, 0)
    assert None in [entry["offset"] for entry in document["damages"]]


def test_one_bad_backup_does_not_stop_verify_all(repository: Path) -> None:
    name = damage(repository, "mid")
    (repository / "zero").mkdir()
    (repository / "zero" / "backupmeta").write_bytes(b"\xff")
    done = verify("--storage", repository, "--all", "--json")
    assert done.code == 5
    assert [(entry["name"], entry["status"]) for entry in done.document] == [
        ("end", "ok"),
        ("mid", "damaged"),
        ("zero", "damaged"),
    ]
    assert done.document[1]["damages"][0]["file"] == name
    assert done.document[2]["damages"][0]["file"] == "backupmeta"


def test_one_unknown_name_among_several_fails_the_command(repository: Path) -> None:
    done = verify("end", "none", "mid", "--storage", repository, "--level", "size", "--json")
    assert [entry["status"] for entry in done.document] == ["ok", "failed", "ok"]
    assert "does not exist" in done.document[1]["errors"][0]
    assert done.code == 1
    shown = verify("end", "none", "--storage", repository)
    assert "none: not verified" in shown.stdout
    assert "  error: " in shown.stdout


@pytest.mark.parametrize(
    ("args", "says"),
    [
        (["none"], "backup none does not exist"),
        (["end", "--all"], "--all cannot be used with backup names"),
        (["../x"], "backup name '../x'"),
        (["--level", "deepest"], "--level"),
    ],
)
def test_mistakes_are_exit_code_2(args: list[str], says: str, repository: Path) -> None:
    done = verify("--storage", repository, *args)
    assert done.code == 2
    assert says in done.stderr
    assert "Traceback" not in done.stderr


def test_an_unfinished_backup_cannot_be_verified(repository: Path) -> None:
    (repository / "end" / "backupmeta").unlink()
    assert verify("end", "--storage", repository).code == 2
    assert verify("--storage", repository).stdout.startswith("mid: valid")


def test_an_empty_repository_has_no_backup_to_verify(tmp_path: Path) -> None:
    done = verify("--storage", tmp_path)
    assert done.code == 2
    assert "has no complete backup" in done.stderr


def test_against_its_store_a_backup_does_not_differ(
    sample_store: SampleStore, repository: Path
) -> None:
    done = verify(
        "--storage",
        repository,
        "--level",
        "size",
        "--against",
        sample_store.path,
        "--region-map",
        sample_store.region_map,
    )
    assert done.code == 0
    assert done.stdout.endswith("  0 keys differ from the store\n")


def test_against_its_store_the_regions_may_come_from_pd(
    sample_store: SampleStore, repository: Path
) -> None:
    options = ("--storage", repository, "--against", sample_store.path, "--region-map", "pd")
    with fake_pd(answering(sample_store.region_map.read_bytes())) as pd:
        done = verify(*options, "--pd", pd.address, "--json")
    assert (done.code, done.document["status"]) == (0, "ok"), done.stderr
    assert "specify --pd URL" in verify(*options).stderr


def test_against_another_store_the_first_keys_are_named(repository: Path, tmp_path: Path) -> None:
    TikvStore(tmp_path / "empty").close()
    options = ("--storage", repository, "--level", "size", "--against", tmp_path / "empty")
    done = verify(*options, "--region-map", "none", "--json")
    assert done.code == 5
    differences = done.document["differences"]
    assert (done.document["status"], len(differences["first"])) == ("differs", 10)
    first = differences["first"][0]
    assert first["what"] == "missing in the store"
    shown = verify(*options)
    assert shown.code == 5
    assert f"  {differences['total']} keys differ from the store\n    {first['key']} (t100_r0)" in (
        shown.stdout
    )


def test_chain_differences_are_reported_with_known_and_unknown_causes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Its backups go by timestamps alone, as earlier releases did, and so can be wrong.
    monkeypatch.setattr("bkctl.source.plan.build_plan.since_base", by_timestamps)
    chain = Chain(tmp_path)
    for key in (b"deleted", b"kept"):
        chain.commit(key, 10)
    chain.back_up("full", 100)
    chain.commit(b"deleted", 110, None)
    chain.collect(120, b"deleted")
    chain.commit(b"import", 50)
    chain.back_up("next", 200)
    options = (
        *("next", "--storage", chain.repository, "--against", chain.store),
        *("--region-map", "none", "--level", "size"),
    )
    done = verify(*options)
    assert done.code == 5
    collected = "deleted, and the delete record was garbage-collected before a backup saw it"
    late = (
        "written with a timestamp older than the base backup (possibly by an import), or not yet "
        "applied when the base backup was taken"
    )
    assert done.stdout.splitlines()[1:] == [
        "  2 keys differ from the store",
        f"    64656C65746564 (deleted): missing in the store: {collected}",
        f"    696D706F7274 (import): missing in the backup: {late}",
        f"  1 of them: {collected}",
        f"  1 of them: {late}",
    ]
    chain.commit(b"kept", 210)
    chain.collect(220, b"kept")
    done = verify(*options)
    assert done.stdout.splitlines()[1::2] == [
        "  1 key differs from the store",
        f"  1 of them: {late}",
        "  1 key is gone from the store: deleted either after the backup, or before it with the "
        "delete record garbage-collected before any backup saw it",
    ]
    assert (
        "  1 key has changed since the backup, and the store no longer has the old" in done.stdout
    )
    assert "were not compared with the store (2)" in done.stderr
    with fake_pd(answering(b'{"gc_safe_point": 220}')) as pd:
        told = verify(*options, "--pd", pd.address, "--json").document["differences"]
    assert told == {
        "total": 1,
        "first": [{"key": "696D706F7274", "what": "missing in the backup", "cause": "late"}],
        "causes": {"late": 1},
        "since": {"changed": 1, "gone": 1, "expired": 0},
    }
    told = verify(*options, "--gc-safe-point", 150, "--json").document["differences"]
    assert told["causes"] == {"collected": 2, "late": 1}


def test_an_unreachable_pd_leaves_the_gc_safe_point_unknown(tmp_path: Path) -> None:
    chain = Chain(tmp_path)
    chain.commit(b"a", 10)
    chain.back_up("full", 100)
    chain.back_up("next", 200)
    options = ("next", "--storage", chain.repository, "--against", chain.store)
    with fake_pd(answering(b"{}")) as pd:
        done = verify(*options, "--region-map", "none", "--pd", pd.address)
    assert done.code == 0
    assert "cannot get the GC safe point from PD: " in done.stderr


def test_an_invalid_store_or_map_is_exit_code_2(repository: Path, tmp_path: Path) -> None:
    done = verify("--storage", repository, "--against", tmp_path / "none")
    assert done.code == 2
    (tmp_path / "map.json").write_text("{")
    TikvStore(tmp_path / "empty").close()
    done = verify(
        "--storage",
        repository,
        "--against",
        tmp_path / "empty",
        "--region-map",
        tmp_path / "map.json",
    )
    assert done.code == 2
    assert "map.json" in done.stderr


def test_progress_and_damage_go_to_stderr(repository: Path) -> None:
    name = damage(repository)
    done = process("verify", "--storage", repository, "--progress", "plain", "--json")
    assert done.returncode == 5
    assert done.stdout.startswith("{\n")
    assert f"failed: corruption: {name}: the file's SHA-256" in done.stderr
    assert "Traceback" not in done.stderr


def test_the_real_backup_of_a_cluster_is_valid() -> None:
    done = process("verify", "br-raw", "--storage", raw_backup().parent, "--level", "deep")
    assert done.returncode == 0
    assert done.stdout.startswith("br-raw: valid (level deep, 2 files, 14.7 KiB read, ")


def test_an_interrupt_stops_verify_without_extra_output(repository: Path) -> None:
    pipe: Any = subprocess.PIPE
    command = [sys.executable, "-m", "bkctl", "verify", "--storage", repository, "--all"]
    with subprocess.Popen(
        [*map(str, command), "--level", "deep", "--progress", "plain"],
        stdout=pipe,
        stderr=pipe,
        text=True,
        env={**os.environ, "PYTHONUNBUFFERED": "1"},
    ) as running:
        assert running.stdout is not None
        assert running.stdout.readline().startswith("end: valid")
        running.send_signal(signal.SIGINT)
        _, stderr = running.communicate(timeout=60)
    # It may have been through already.
    assert running.returncode in (0, 130)
    assert "Traceback" not in stderr


def test_bit_flips_never_cause_a_traceback(
    repository: Path, flip_bytes: Callable[[Path, int, int], None]
) -> None:
    folder = repository / "end"
    files = sorted(folder.glob("*.sst"), key=lambda path: path.name.rpartition("_")[2])
    # The first and the last are of two families.
    chosen = files if IS_SOAK else [files[0], files[-1]]
    for path in [folder / "backupmeta", folder / "report.json", *chosen]:
        content = path.read_bytes()
        for offset in (0, len(content) // 3, -1):
            flip_bytes(path, offset, 1)
            assert verify("end", "--storage", repository, "--level", "deep").code == 5
            path.write_bytes(content)
            if path.suffix == ".sst":
                break
    assert verify("end", "--storage", repository, "--level", "deep").code == 0
