"""Runs the commands in README.md and docs/, and checks that they work."""

from __future__ import annotations

import functools
import re
from pathlib import Path

import pytest

from bkctl.cli import COMMANDS
from tests.docs.blocks import PAGES, blocks_of, command_lines, mentions
from tests.docs.host import Host
from tests.support.console import bkctl
from tests.support.oracles import ROOT

TOLD = [
    *PAGES,
    ROOT / "examples" / "demo.sh",
    *(ROOT / "examples" / "nightly").iterdir(),
    *(ROOT / "examples" / "fleet").iterdir(),
]
# test_quick_start.py runs the commands of these pages, and also compares their output.
_COMPARED = ("README.md", "single-store.md")
RUN = [
    page
    for page in PAGES
    if page.name not in _COMPARED and not all(block.why_not for block in blocks_of(page))
]


@functools.cache
def options_of(command: str) -> frozenset[str]:
    told = bkctl(command, "--help-all").stdout
    return frozenset(re.findall(r"--[a-z0-9]+(?:[.-][a-z0-9]+)*", told))


def shell_text(page: Path) -> str:
    """Return a page's shell blocks, since prose can start with "bkctl" too, or an entire script."""
    if page.suffix == ".md":
        return "".join(block.text for block in blocks_of(page))
    return page.read_text("utf-8")


@pytest.mark.parametrize("page", TOLD, ids=lambda page: page.name)
def test_every_documented_command_and_option_exists(page: Path) -> None:
    for words in [*command_lines(shell_text(page)), *mentions(page.read_text("utf-8"))]:
        command, *arguments = words[1:]
        assert command in COMMANDS, words
        for argument in arguments:
            if argument.startswith("--"):
                option = argument.partition("=")[0].rstrip(".,")
                assert option in options_of(command), words


def test_the_documentation_contains_command_lines() -> None:
    lines = [words for page in TOLD for words in command_lines(shell_text(page))]
    assert len(lines) > 50
    assert {words[1] for words in lines} == COMMANDS.keys()


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_no_shell_block_is_overlooked(page: Path) -> None:
    text = page.read_text("utf-8")
    begins = re.findall(r"^ *```+ *(?:sh|bash|shell|console|zsh)\b", text, re.M)
    assert len(begins) == len(blocks_of(page))


@pytest.mark.thorough
@pytest.mark.usefixtures("at_once")
@pytest.mark.parametrize("page", RUN, ids=lambda page: page.name)
def test_the_commands_on_a_page_work_and_warn_only_as_it_shows(page: Path, tmp_path: Path) -> None:
    with Host(tmp_path) as host:
        for block in blocks_of(page):
            if not block.why_not:
                assert host.run(block.text) == "", f"in the block of line {block.line}"
    shown = {_first_words(each) for each in page.read_text("utf-8").splitlines()}
    unshown = [each for each in host.warnings if _first_words(each) not in shown]
    assert not unshown, "\n".join(unshown)


def _first_words(line: str) -> tuple[str, ...]:
    """Return how a line begins, without the names and numbers that differ from run to run."""
    return tuple(word for word in line.split() if re.fullmatch(r"[a-zA-Z]+[:,;]?", word))[:8]
