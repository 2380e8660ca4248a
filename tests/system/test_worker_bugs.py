"""An unexpected exception in a subprocess is reported as a bug, not as damage or a shortage."""

import json
import os
import re

import pytest

from tests.support.console import process
from tests.support.planted_bugs import plant
from tests.support.real_stores import unpack

pytestmark = pytest.mark.thorough

RANGE = r" at the key range \[[0-9A-F]*, [0-9A-F]*\)"


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("bugs")


@pytest.fixture(scope="module")
def stores(folder):
    paths = unpack("txn-three", folder / "stores")
    return [*(word for path in paths for word in ("--db", path)), "--priority", "normal"]


@pytest.fixture(scope="module")
def repository(folder, stores):
    done = process("backup", *stores, "--region-map", "store", "--storage", folder / "repo")
    assert done.returncode == 0, done.stderr
    return ["--storage", folder / "repo"]


def fails(bug, tmp_path, place, *words):
    done = process(*words, env=os.environ | plant(bug, tmp_path / "bug"))
    *before, last = done.stderr.splitlines()
    assert done.returncode == 1, done.stderr
    assert re.fullmatch(
        rf"bkctl: a worker process hit a bug in bkctl{place} \(IndexError: planted\); report it "
        "with this message and the traceback above",
        last,
    )
    assert before[-1] == "bkctl: IndexError: planted"
    assert done.stderr.count("Traceback") == 1
    assert not re.search("memory|corrupt|damage", done.stdout + last)


@pytest.mark.parametrize(("bug", "place"), [("scanning", RANGE), ("opening", "")])
def test_the_doctor_gives_no_advice(stores, tmp_path, bug, place):
    fails(bug, tmp_path, place, "doctor", *stores)


@pytest.mark.parametrize(("bug", "place"), [("scanning", RANGE), ("opening", "")])
def test_skip_damaged_omits_nothing(stores, tmp_path, bug, place):
    words = "backup", *stores, "--region-map", "store", "--storage", tmp_path / "repo"
    fails(bug, tmp_path, place, *words, "--skip-damaged")
    assert not list(tmp_path.rglob("backupmeta"))


def test_the_backup_can_be_resumed_once_the_bug_is_fixed(stores, tmp_path):
    words = "backup", *stores, "--region-map", "store", "--storage", tmp_path / "r", "--name", "n"
    fails("scanning", tmp_path, RANGE, *words)
    assert process(*words, "--resume").returncode == 0


def test_verify_finds_no_corruption(repository, tmp_path):
    fails("validating", tmp_path, RANGE, "verify", *repository, "--level", "deep")


def test_a_restore_names_the_file(repository, tmp_path):
    fails("validating", tmp_path, r" at \S+\.sst", "restore", *repository, "--to", tmp_path / "new")


def test_a_json_log_stays_json_and_hides_the_keys(repository, tmp_path):
    words = "verify", *repository, "--level", "deep", "--log-format", "json", "--redact"
    done = process(*words, env=os.environ | plant("validating", tmp_path))
    *_, traceback, _, last = lines = list(map(json.loads, done.stderr.splitlines()))
    assert traceback["event"] == "traceback", lines
    assert last["exit_code"] == 1
    assert re.search(r"key range \[\??, \??\)", last["message"])
