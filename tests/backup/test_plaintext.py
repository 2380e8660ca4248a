"""Test that encrypted data is backed up in plaintext only on request."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.store.at_rest import encrypt_store
from tests.support.console import Outcome, bkctl
from tests.support.crashed_stores import Log, made, region, write
from tests.support.system.repositories import Site

pytestmark = pytest.mark.usefixtures("one_process")

KEY = "--crypter.method", "aes128-ctr", "--crypter.key", "11" * 16
PLAINTEXT = "--crypter.method", "plaintext"
LINE = 'crypter.method = "plaintext"'


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def store() -> tuple[object, ...]:
    """Return the options that open the only store of a cluster, which has a Raft log."""
    log = Log([write(b"key", 1, b"value")], 1, region(stores=[1]))
    return "--db", made(Path("tikv").resolve(), log)


@pytest.fixture
def encrypted(store: tuple[object, ...]) -> tuple[object, ...]:
    """Return the options that open a store that is encrypted at rest."""
    return *store, "--master-key", encrypt_store(Path(str(store[1])).absolute()).key_file


def backup(*options: object, env: dict[str, str] | None = None) -> Outcome:
    return bkctl("backup", "--storage", "repo", "--jobs", 1, *options, env=env)


def is_refused(done: Outcome, cause: str) -> bool:
    return done.code == 2 and cause in done.stderr and LINE in done.stderr


def contents() -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in Path("repo").rglob("*") if path.is_file()}


@pytest.mark.parametrize(
    "how", [(), ("--incremental",), ("--resume",), ("--part",), ("--part", "--end-ts", 1 << 50)]
)
def test_an_encrypted_store_is_refused_before_anything_is_written(encrypted, how):
    done = backup(*encrypted, *how, "--json", "--on-failure", "touch hook", "--metrics-file", "m")
    assert is_refused(done, "encrypted at rest"), done.stderr
    assert json.loads(done.stdout)["status"] == "failed"
    assert (Path("repo").exists(), Path("hook").exists()) == (False, True)
    codes = [line for line in Path("m").read_text().splitlines() if "exit_code" in line]
    assert float(codes[-1].split()[-1]) == 2


@pytest.mark.parametrize("place", ["option", "variable", "file"])
def test_plaintext_can_be_requested_and_a_typed_key_overrides_that(encrypted, place):
    env = {"BKCTL_CRYPTER_METHOD": "plaintext"} if place == "variable" else None
    if place == "file":
        Path("bkctl.toml").write_text(LINE)
    typed = PLAINTEXT if place == "option" else ()
    assert backup(*encrypted, *typed, *KEY, "--name", "a", env=env).code == 0
    assert "--crypter" in bkctl("scan", "a", "--storage", "repo").stderr
    done = backup(*encrypted, *typed, "--name", "b", env=env)
    assert (done.code, "crypt" in done.stderr) == (0, False), done.stderr
    assert bkctl("scan", "b", "--storage", "repo").code == 0


def test_runs_that_store_nothing_need_no_method(encrypted):
    assert bkctl("backup", *encrypted, "--storage", "noop://", "--jobs", 1).code == 0
    planned = bkctl("ranges", *encrypted)
    assert (planned.code, "a backup needs --crypter.method" in planned.stderr) == (0, True)


@pytest.mark.parametrize("how", [(), ("--incremental",), ("--resume",), ("--part",)])
def test_a_missing_key_is_refused_after_an_encrypted_backup(store, how):
    assert backup(*store, *KEY, "--name", "first").code == 0
    before = contents()
    done = backup(*store, *how)
    assert is_refused(done, "newest backup, first, is encrypted"), done.stderr
    assert contents() == before


def test_a_backup_with_another_filter_counts_and_status_reports_the_missing_one(tmp_path):
    site = Site(tmp_path)
    site.backup("all", 4)
    site.backup("filtered", 3, "--filter", "test.a", *KEY)
    site.backup("older", 5, *PLAINTEXT)
    assert is_refused(backup("--db", site.db), "newest backup, filtered, is encrypted")
    assert site.run("status", "--max-age", "26h").code == 9


def test_a_backup_of_another_cluster_does_not_count(store, tmp_path):
    cluster_id = backup(*store, *KEY, "--json").document["cluster_id"]
    (tmp_path / "other").mkdir()
    other = Site(tmp_path / "other")
    other.repo = tmp_path / "repo"
    assert other.backup("plain", 1).document["cluster_id"] != cluster_id


def advised(*options: object) -> tuple[list[str], str]:
    """Run the doctor and its command, and return that command and the doctor's notes."""
    found = bkctl("doctor", *options, "--storage", "repo", "--jobs", 1, "--json").document
    done = bkctl(*found["arguments"], "--jobs", 1)
    assert done.code == found["expected_exit_code"], done.stderr
    return found["arguments"], "\n".join(found["notes"])


@pytest.mark.parametrize("setting", ["", 'crypter.key-file = "key"'])
def test_the_doctor_says_that_it_chose_plaintext(encrypted, setting):
    Path("bkctl.toml").write_text(setting)
    arguments, notes = advised(*encrypted)
    assert "plaintext" in arguments
    assert "encrypted at rest, but the command stores the backup in plaintext" in notes


def test_the_doctor_keeps_a_configured_key(encrypted):
    Path("bkctl.toml").write_text(f'crypter.method = "{KEY[1]}"\ncrypter.key = "{KEY[3]}"')
    arguments, notes = advised(*encrypted)
    assert ("plaintext" in arguments, "the configured crypter.method" in notes) == (False, True)


def test_the_doctor_looks_at_the_newest_backup(store):
    assert "plaintext" not in advised(*store)[0]
    assert backup(*store, *KEY, "--name", "night").code == 0
    assert "night, is encrypted, but the command stores the backup in plain" in advised(*store)[1]
