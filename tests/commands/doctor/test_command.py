"""Test `bkctl doctor` by running the commands that it prints."""

from __future__ import annotations

import shlex
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest

from bkctl.commands.doctor.command_line import new_directory
from bkctl.ui.terminal.shell import shell_command
from examples.tikv_store import TikvStore
from tests.support.commands.doctor_replicas import KEYS, replicas
from tests.support.console import bkctl
from tests.support.source.sst_files import sst_files
from tests.tidb.made import MadeTidb


@pytest.fixture(autouse=True)
def _in_own_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def follow(*arguments: object, code: int = 5) -> dict[str, Any]:
    """Run the doctor and then its command, check the prediction, and return the findings."""
    before = sorted(Path().rglob("*"))
    done = bkctl("doctor", *arguments, "--json")
    assert done.code == code, done.stderr
    assert sorted(Path().rglob("*")) == before
    found: dict[str, Any] = done.document
    assert shlex.split(found["command"]) == ["bkctl", *found["arguments"]]
    backup = bkctl(*found["arguments"], "--json")
    assert backup.code == found["expected_exit_code"], backup.stderr
    assert backup.document["total_kvs"] == found["total_kvs"]
    assert list(map(keys_and_reason, backup.document.get("lost", []))) == list(
        map(keys_and_reason, found["lost"])
    )
    return found


def keys_and_reason(lost: dict[str, Any]) -> list[object]:
    return [lost[name] for name in ("start_key", "end_key", "region_id", "reason")]


def options_of(found: dict[str, Any]) -> set[str]:
    return {each for each in found["arguments"] if each.startswith("--")} - {"--db", "--storage"}


@pytest.mark.thorough
def test_an_intact_cluster_needs_no_option() -> None:
    found = follow("--db", *replicas(1, 2), code=0)
    assert (found["status"], options_of(found), found["total_kvs"]) == ("ok", set(), len(KEYS))
    assert [each["store_id"] for each in found["stores"]] == [1, 2]
    assert found["regions"] == {"total": 1, "with_quorum": 1, "without_quorum": []}


@pytest.mark.thorough
def test_a_single_replica_needs_allow_minority() -> None:
    found = follow("--db", *replicas(1))
    assert (options_of(found), found["expected_exit_code"]) == ({"--allow-minority"}, 7)


@pytest.mark.thorough
def test_a_replica_without_its_raft_log_does_not_count_toward_the_quorum() -> None:
    first, second = replicas(1, 2)
    shutil.rmtree(first / "raft-engine")
    shutil.rmtree(second / "raft-engine")
    found = follow("--db", first, second)
    assert (options_of(found), found["total_kvs"]) == ({"--skip-damaged"}, len(KEYS))
    assert found["regions"] == {"total": 1, "with_quorum": 0, "without_quorum": [1]}


@pytest.mark.thorough
def test_a_store_that_is_left_out_does_not_shift_the_raft_directories() -> None:
    first, second = replicas(1, 2)
    shutil.move(second / "raft-engine", "log")
    Path("empty").mkdir()
    found = follow("--db", "empty", first, second, "--raft-dir", f"{second}=log")
    assert [each["state"] for each in found["stores"]] == ["unreadable", "ok", "ok"]
    assert (options_of(found), found["expected_exit_code"]) == ({"--raft-dir"}, 0)


@pytest.mark.thorough
def test_the_tables_of_a_lost_file_are_named() -> None:
    with TikvStore(Path("store")) as store:
        store.set_regions([(2, b"", b"", 1)])
        tidb = MadeTidb(store, 1 << 50)
        tidb.create_database("shop")
        kept, lost = (tidb.create_table("shop", name)["id"] for name in ("kept", "lost"))
        tidb.insert(kept, 1, b"row")
        store.flush()
        tidb.insert(lost, 1, b"row")
        store.flush()
    max(sst_files(Path("store"), "write")).unlink()
    found = follow("--db", "store")
    assert (options_of(found), found["expected_exit_code"]) == ({"--skip-damaged"}, 8)
    assert found["affected"]["lost"] == {"tables": ["shop.lost"], "schemas": False}
    assert found["export_arguments"][0] == "export"
    text = bkctl("doctor", "--db", "store").stdout
    assert "tables: shop.lost" in text
    assert text.endswith("  bkctl backup --db store --storage ./rescued-2 --skip-damaged\n")
    assert "shop" not in bkctl("doctor", "--db", "store", "--redact").stdout


def test_no_command_is_printed_if_no_store_opens() -> None:
    done = bkctl("doctor", "--db", "missing", "--json")
    found = done.document
    assert (done.code, found["command"], found["arguments"]) == (5, None, None)
    assert "no such directory" in found["reason"]
    assert "Nothing can be saved" in bkctl("doctor", "--db", "missing").stdout


def test_the_default_destination_is_never_inside_a_store(tmp_path: Path) -> None:
    assert new_directory("rescued", [Path("db")]) == str(tmp_path.parent / "rescued")


def test_a_shell_reads_the_command_as_its_arguments() -> None:
    arguments = ["a b", "it's", "$HOME*", "line\nbreak\\'", "\udcff\u202e1"]
    script = f"bkctl() {{ printf '%s\\0' \"$@\"; }}; {shell_command(arguments)}"
    assert script.isprintable()
    printed = subprocess.run(["bash", "-c", script], capture_output=True, check=True).stdout
    assert printed.decode(errors="surrogateescape").split("\0")[:-1] == arguments
