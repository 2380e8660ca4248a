"""Compare the shim's stacks with the interpreter's own."""

import os
import subprocess
import sys

import pytest

from tests.support.oracles import require_tool
from tests.sweep.shim import build_shim

_PROGRAM = """\
import os, sys, threading, traceback
def create(name):
    os.mkdir(name); own = traceback.extract_stack()
    print(name, *(f"a.py:{each.lineno}" for each in own[::-1] if each.filename == __file__))
def through_c_and_a_generator():
    yield from map(create, ["nested"])
def read_many():
    create("cut")
create("plain")
list(through_c_and_a_generator())
thread = threading.Thread(target=lambda: create("thread"))
thread.start()
thread.join()
read_many()
"""


@pytest.fixture(scope="module")
def shim(tmp_path_factory):
    require_tool("cc")
    return build_shim(tmp_path_factory.mktemp("shim"))


def _record(shim, folder, *command, call="mkdir"):
    """Return a command's output, and the stack for each path of a call."""
    log = folder / "calls"
    settings = {"LD_PRELOAD": str(shim), "FAIL_ROOT": str(folder), "FAIL_LOG": str(log)}
    said = subprocess.check_output(command, cwd=folder, env=os.environ | settings, text=True)
    calls = (line.split("\t") for line in log.read_text().splitlines())
    return said, {path: stack.split() for each, path, _, stack in calls if each == call}


@pytest.mark.parametrize("parent", ["ascii", "数据"])
def test_stacks_are_those_of_the_calling_thread(shim, tmp_path, parent):
    program = tmp_path / parent / "bkctl" / "a.py"
    program.parent.mkdir(parents=True)
    program.write_text(_PROGRAM)
    said, stacks = _record(shim, tmp_path, sys.executable, program)
    wanted = {name: frames for name, *frames in map(str.split, said.splitlines())}
    assert wanted["nested"] == ["a.py:3", "a.py:6", "a.py:10"]
    assert stacks == wanted | {"cut": ["a.py:3"]}


def test_a_program_without_python_has_empty_stacks(shim, tmp_path):
    assert _record(shim, tmp_path, "mkdir", "new") == ("", {"new": []})


@pytest.mark.parametrize(
    ("call", "code"),
    [
        ("open", "open('file')"),
        ("open", "os.open('file', os.O_RDONLY, dir_fd=os.open('.', os.O_RDONLY))"),
        ("stat", "os.stat('file')"),
        ("stat", "os.stat('file', dir_fd=os.open('.', os.O_RDONLY))"),
        ("fstat", "os.fstat(os.open('file', os.O_RDONLY))"),
        ("read", "os.preadv(os.open('file', os.O_RDONLY), [bytearray(1)], 0)"),
    ],
)
def test_calls_are_seen_by_the_names_that_this_python_uses(shim, tmp_path, call, code):
    (tmp_path / "file").touch()
    _, stacks = _record(shim, tmp_path, sys.executable, "-Sc", f"import os; {code}", call=call)
    assert "file" in stacks
