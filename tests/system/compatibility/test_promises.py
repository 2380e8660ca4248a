"""Tests that the options, exit codes and JSON fields of earlier releases still exist."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.system.compatibility.make import FOLDER
from tests.system.compatibility.promises import documents, options

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("at_once")]

PROMISED = {
    path.name.partition(".")[0]: json.loads(path.read_text())
    for path in sorted(FOLDER.glob("*.promises.json"))
}
COMMANDS = [(release, command) for release in PROMISED for command in PROMISED[release]["options"]]


# What is decided by itself since: of a store that no process uses, locks are.
NO_DEFAULT = {"--resolve-locks"}
# The changelog has the upgrade steps.
RENAMED = {("restore", "--no-verify"): "--skip-file-check"}
NEW_DEFAULT = {("restore", "--verify"), ("restore", "--disable-ttl")}
# These numbers were null unless the Region map had them, and are now estimated from the store.
ESTIMATED = {".ranges[].approximate_size", ".ranges[].approximate_bytes"}


@pytest.mark.parametrize(("release", "command"), COMMANDS)
def test_options_of_earlier_releases_are_unchanged(release, command):
    today = {name: told for names, told in options()[command].items() for name in names.split()}
    for names, then in PROMISED[release]["options"][command].items():
        for name in names.split():
            if (command, name) in RENAMED:
                assert RENAMED[command, name] in today
                continue
            now = today[name]
            if name in NO_DEFAULT and release == "a50a00a":
                del then["default"]
            if (command, name) in NEW_DEFAULT:
                then.pop("default", None)
            assert set(then.pop("choices", [])) <= set(now.get("choices", [])), name
            # What had to be given may have got a default.
            assert then.pop("is_required", False) or not now.get("is_required"), name
            assert now | then == now, name


@pytest.mark.parametrize("release", PROMISED)
def test_json_output_keeps_the_fields_of_earlier_releases(release: str, tmp_path: Path):
    today = documents(release, tmp_path, "--no-resolve-locks")
    for command, then in PROMISED[release]["documents"].items():
        now = today[command]
        assert now["exit_code"] == then["exit_code"], command
        gone = then["fields"].keys() - now["fields"].keys()
        assert not gone, command
        for field, kinds in then["fields"].items():
            wanted = {"int"} if field in ESTIMATED else set(kinds)
            assert set(now["fields"][field]) & wanted, (command, field)
