"""Tests that docs/reference.md matches the program's help output."""

from __future__ import annotations

import re
from collections import Counter
from typing import Any

import pytest
from typer.main import get_command

from bkctl.cli import COMMANDS, app
from tests.docs.reference import PAGE, reference

_ROW = re.compile(r"^\| `(-.*?)` \| (?:\*\*In (.*?):\*\* )?(.*) \|$", re.M)


def section(heading: str) -> str:
    return PAGE.read_text("utf-8").partition(f"# {heading}\n")[2].partition("\n##")[0]


def look_up(command: str, option: str) -> list[str]:
    """Return the descriptions that a reader finds in a command's section and through its links."""
    text = section(f"bkctl {command}")
    for heading, names in re.findall(r"^- \[(.*)\]\(#.*\)(.*)$", text, re.M):
        if not names or f"`{option}`" in names:
            text += section(heading)
    return [
        description
        for usage, commands, description in _ROW.findall(text)
        if option in re.split("[ ,]", usage) and (not commands or command in commands.split(", "))
    ]


def letters(text: str) -> str:
    return re.sub(r"\W", "", text)


@pytest.mark.parametrize("command", COMMANDS)
def test_every_declared_option_is_found_from_its_command(command: str) -> None:
    program: Any = get_command(app)
    declared = {
        name: parameter.help
        for parameter in program.get_command(None, command).params
        if parameter.param_type_name == "option" and not parameter.hidden
        for name in (*parameter.opts, *parameter.secondary_opts)
        if name != "--help-all"
    }
    assert declared
    for name, text in declared.items():
        found = look_up(command, name)
        assert len(found) == 1, name
        assert letters(found[0]).startswith(letters(text)), name


def test_no_option_is_described_twice() -> None:
    rows = Counter((usage, text) for usage, _, text in _ROW.findall(PAGE.read_text("utf-8")))
    assert set(rows.values()) == {1}


def test_the_reference_is_up_to_date() -> None:
    assert PAGE.read_text("utf-8") == reference(), "run `make reference`"


def test_the_reference_has_every_kind_of_entry() -> None:
    page = reference()
    for told in (
        "## bkctl prune\n",
        "| `--keep-last N` | Keep the N newest backups. Minimum value: 1. |",
        "| `--leftovers-after SPAN` | Remove unfinished backups that have not changed for this "
        "long. Until then, they can be resumed. Default: `7d`. |",
        "bkctl prune --storage 'gcs://bucket/backups' --keep-last 3 --keep-within 30d\n",
        "- `129`, `130`, `143`: interrupted\n",
        "- `7`: finished, but some Regions had no Raft quorum\n",
    ):
        assert told in page
