"""No command takes corrupt or too new metadata for valid."""

import json
import random
import shutil

import pytest

from bkctl.errors import CorruptionError
from bkctl.repository.backup_dir import report_file
from bkctl.repository.catalog import cache
from tests.support.backup_schedule import Nights, store_shows
from tests.support.console import bkctl
from tests.support.soak import rounds
from tests.system.compatibility.stored import RELEASES, Stored

pytestmark = pytest.mark.usefixtures("one_process")


@pytest.mark.thorough
@pytest.mark.parametrize("scope", [(), ("--filter", "test.a"), ("--start-key", "74")])
def test_a_flipped_bit_is_reported_or_changes_no_result(tmp_path, scope):
    stored, repository, rng = Stored(RELEASES[0], tmp_path), tmp_path / "repo", random.Random(1)
    for name in ("first", "second"):
        assert stored.backup(repository, name, name, "--incremental", *scope).code == 0

    def restore(number):
        to = tmp_path / f"restored{number}"
        name = rng.choice(("second", "latest"))
        done = bkctl("restore", name, "--storage", repository, "--to", to, "--warnings-only")
        is_reported = done.code or "backup second is corrupt and was skipped" in done.stderr
        return None if is_reported else store_shows(to)

    expected = restore("")
    assert expected
    names = "backupmeta", "report.json", "backup.lock"
    files = [repository / backup / name for backup in ("first", "second") for name in names]
    for number in range(rounds(40, 334)):
        data = (path := rng.choice(files)).read_bytes()
        at, bit = rng.randrange(len(data)), 1 << rng.randrange(8)
        path.write_bytes(data[:at] + bytes([data[at] ^ bit]) + data[at + 1 :])
        assert restore(number) in (None, expected), (path, at, bit)
        path.write_bytes(data)
        shutil.rmtree(repository / ".bkctl-checks", ignore_errors=True)
    assert restore("again") == expected


@pytest.fixture
def chain(tmp_path):
    """Return the stores of the chain `first` and `second` in tmp_path/repo."""
    stored = Stored(RELEASES[0], tmp_path)
    for name in ("first", "second"):
        assert stored.backup(tmp_path / "repo", name, name, "--incremental").code == 0
    return stored


@pytest.mark.thorough
@pytest.mark.parametrize("name", ["first", "second"])
def test_every_command_names_a_corrupt_report(tmp_path, chain, name):
    def run(*words):
        return bkctl(*words, "--storage", tmp_path / "repo")

    path = tmp_path / "repo" / name / "report.json"
    path.write_text(path.read_text().replace("zstd", "zste"))
    assert run("status", "--json").document["status"] == "damaged"
    for words in (("status",), ("restore", "second", "--to", tmp_path / "db"), ("scan", "second")):
        done = run(*words)
        assert done.code == 5
        assert f"{name}: report.json: the file does not match its SHA-256" in done.stderr
    done = run("restore", "latest", "--to", tmp_path / "latest")
    assert "is corrupt" in done.stderr
    assert "specify it by name" not in done.stderr
    assert "is corrupt" in run("show", "latest").stderr
    done = run("merge", "latest")
    assert ("is corrupt" if name == "second" else "cannot merge the chain") in done.stderr

    assert run("prune", "--keep-last", 1).code == 0
    assert len(list(tmp_path.glob("repo/*/backupmeta"))) == 2
    assert chain.backup(tmp_path / "repo", "full", "third").code == 0
    assert run("prune", "--keep-last", 1).code == 0
    assert [each.parent.name for each in tmp_path.glob("repo/*/backupmeta")] == ["full"]
    assert run("status", "--json").document["status"] == "ok"


@pytest.mark.thorough
@pytest.mark.parametrize("style", [{"indent": 2}, {"sort_keys": True, "separators": (",", ":")}])
def test_a_rewritten_report_is_valid_only_with_the_same_values(tmp_path, chain, style):
    path, storage = tmp_path / "repo/first/report.json", ("--storage", tmp_path / "repo")
    path.write_text(json.dumps(document := json.loads(path.read_text()), **style))
    for words in (("restore", "--to", tmp_path / "db"), ("scan", "first"), ("verify",), ("merge",)):
        done = bkctl(*words, *storage)
        assert (done.code, "report.json" in done.stderr) == (0, False), done.stderr
    changed = document | {"covered": [document["covered"][0] | {"start_key": "75"}]}
    for removed in ("", "sha256", "min_format"):
        path.write_text(json.dumps({k: v for k, v in changed.items() if k != removed}, **style))
        assert [bkctl(each, "first", *storage).code for each in ("scan", "verify")] == [5, 5]
    path.write_text(json.dumps(document | {"min_format": 12}, **style))
    done = bkctl("scan", "first", *storage)
    assert (done.code, "use a newer bkctl" in done.stderr) == (2, True)


def test_the_report_of_a_night_without_changes_can_be_reformatted(tmp_path):
    site = Nights(tmp_path, read_all=True)
    site.put(b"a", 1)
    for minute in (100, 200):
        site.back_up(f"at{minute}", minute)
    site.store.close()
    data = (path := site.repository / "at200/report.json").read_bytes()
    assert b'"save":0}' in data
    path.write_bytes(data.replace(b"\n", b"\r\n"))
    assert bkctl("verify", "at200", "--storage", site.repository).code == 0


def test_every_flipped_bit_fails_the_checksum():
    data = report_file.encode_report({"name": "a", "notes": ["b"]})
    for at in range(8 * len(data)):
        flipped = bytearray(data)
        flipped[at // 8] ^= 1 << at % 8
        check = report_file.ReportCheck()
        for start in range(0, len(data), 7):
            check.update(bytes(flipped[start : start + 7]))
        assert not check.is_unchanged
        assert isinstance(check.refusal(""), CorruptionError)


@pytest.mark.thorough
def test_skip_damaged_gets_past_any_flipped_bit_of_a_report(tmp_path, chain):
    def restore(number):
        words = "--storage", tmp_path / "repo", "--to", tmp_path / f"db{number}", "--skip-damaged"
        done = bkctl("restore", "latest", *words)
        assert done.code == 0, done.stderr
        return store_shows(tmp_path / f"db{number}")

    expected, rng = restore(""), random.Random(1)
    for number in range(rounds(20, 500)):
        path = tmp_path / "repo" / rng.choice(("first", "second")) / "report.json"
        data = path.read_bytes()
        in_hash_line = data.index(b'  "head_sha256') + rng.randrange(-2, 86)
        at, bit = rng.randrange(len(data)) if number % 4 else in_hash_line, 1 << rng.randrange(8)
        path.write_bytes(data[:at] + bytes([data[at] ^ bit]) + data[at + 1 :])
        assert restore(number) == expected, (at, bit)
        path.write_bytes(data)


@pytest.mark.thorough
def test_salvaged_key_ranges_without_a_hash_are_uncertain(tmp_path, monkeypatch):
    monkeypatch.setattr(report_file, "MOST_HEAD_ENTRIES", 0)
    stored, repository = Stored(RELEASES[0], tmp_path), tmp_path / "repo"
    for name in ("first", "second"):
        assert stored.backup(repository, name, name, "--incremental").code == 0
    for name in ("first", "second"):
        data = (path := repository / name / "report.json").read_bytes()
        path.write_bytes(data.replace(b'"digest"', b'"digesu"', 1))
        words = "second", "--storage", repository, "--to", tmp_path / f"db-{name}", "--skip-damaged"
        done = bkctl("restore", *words)
        assert (done.code, "may be corrupt" in done.stdout + done.stderr) == (8, True)
        assert bkctl("scan", "second", "--storage", repository, "--skip-damaged").code == 8
        path.write_bytes(data)


@pytest.mark.thorough
@pytest.mark.parametrize("is_cached", [False, True])
def test_a_backup_that_is_too_new_is_left_alone(tmp_path, monkeypatch, is_cached):
    stored, repository = Stored(RELEASES[0], tmp_path), tmp_path / "repo"
    monkeypatch.setattr(cache, "_MIN_METADATA_BYTES", 0 if is_cached else 1 << 30)
    assert stored.backup(repository, "old", "first").code == 0
    with monkeypatch.context() as later:
        for module, name in (
            (report_file, "FORMAT"),
            (report_file, "_MIN_FORMAT"),
            (cache, "FORMAT"),
        ):
            later.setattr(module, name, 12)
        assert stored.backup(repository, "new", "second", "--incremental").code == 0
    to = "--to", tmp_path / "restored"
    for words in (
        ("restore", "latest", *to),
        ("restore", "new", *to),
        ("status",),
        ("delete", "new"),
    ):
        done = bkctl(*words, "--storage", repository)
        assert (done.code, "use a newer bkctl" in done.stderr) == (2, True), done.stderr
    done = stored.backup(repository, "next", "third", "--incremental")
    assert (done.code, "use a newer bkctl" in done.stderr) == (0, True)
    assert done.document["base"] != "new"
    assert stored.backup(repository, "full", "third").code == 0
    assert bkctl("prune", "--storage", repository, "--keep-last", 1).code == 0
    assert {"old", "new"} <= {each.parent.name for each in repository.glob("*/backupmeta")}
    assert bkctl("restore", "old", *to, "--storage", repository).code == 0


def test_the_filter_is_taken_from_the_report(tmp_path):
    stored, repository = Stored(RELEASES[0], tmp_path), tmp_path / "repo"
    assert stored.backup(repository, "b", "first", "--filter", "test.a").code == 0
    lock = repository / "b/backup.lock"
    lock.write_text(lock.read_text().replace("test.a", "test.c"))
    assert "'test.a'" in bkctl("status", "--storage", repository).stdout
