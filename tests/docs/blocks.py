"""The shell blocks of the manual, and the command lines of bkctl in any text.

<!-- not run: why -->       above a block that cannot run here; all others are run
```sh
"""

from __future__ import annotations

import itertools
import re
import shlex
from collections.abc import Iterator
from pathlib import Path

from msgspec import Struct

from tests.support.oracles import ROOT

PAGES = [*sorted(ROOT.glob("*.md")), *sorted((ROOT / "docs").glob("*.md"))]

_BLOCK = re.compile(r"(?:^<!-- not run: ([^\n]+) -->\n)?^```sh\n(.*?)^```$", re.M | re.S)
_SHELL_LINE = re.compile(r"^(?:\s*run )?\s*(bkctl [a-z].*)$", re.M)
_IN_PROSE = re.compile(r"`(bkctl [a-z][^`]*)`")
_ANYWHERE = re.compile(r"(?:^[\d* ]*|`)bkctl ([^#`\n]*)", re.M)
_CRON_LINE = re.compile(r"^(?:[\d*]+ ){5}(.*)", re.M)


class Block(Struct, frozen=True):
    """A shell block of the manual; `why_not` is the reason why tests do not run it, or empty."""

    line: int
    text: str
    why_not: str


def blocks_of(page: Path) -> list[Block]:
    """A page's shell blocks, in order."""
    text = page.read_text("utf-8")
    return [
        Block(text.count("\n", 0, found.start(2)) + 1, found[2], found[1] or "")
        for found in _BLOCK.finditer(text)
    ]


def find_command(page: str, pattern: str) -> str:
    """Return a page's first bkctl command whose arguments start with a match of `pattern`.

    The command can be in a code block, a crontab, a table or a sentence.
    """
    text = (ROOT / page).read_text("utf-8").replace("\\\n", "")
    for arguments in _ANYWHERE.findall(text):
        if re.match(pattern, arguments):
            return f"bkctl {arguments.strip()}"
    raise LookupError(f"{page} has no command that matches {pattern!r}")


def cron_commands(text: str) -> list[str]:
    """Return the command of each crontab line in `text`."""
    return _CRON_LINE.findall(text)


def command_lines(text: str) -> Iterator[list[str]]:
    """Yield the words of each `bkctl ...` line, up to the first pipe or other shell operator."""
    for line in _SHELL_LINE.findall(text.replace("\\\n", " ")):
        lexer = shlex.shlex(line, posix=True, punctuation_chars=True)
        lexer.whitespace_split = True
        yield list(itertools.takewhile(lambda word: word[0] not in "|&;<>()", lexer))


def plain_commands(text: str) -> list[list[str]]:
    """Return each command's arguments, or [] unless all are bkctl commands that need no shell."""
    found = []
    for line in text.replace("\\\n", " ").splitlines():
        words = shlex.split(line, comments=True)
        if words and (words[0] != "bkctl" or re.search(r"[|&;<>$`]", line.partition(" #")[0])):
            return []
        if words:
            found.append(words[1:])
    return found


def mentions(text: str) -> Iterator[list[str]]:
    """Yield the words of each `bkctl ...` command quoted in prose, which may omit values."""
    for found in _IN_PROSE.findall(text):
        yield found.replace("\n", " ").split()
