"""Generates docs/reference.md from the program's help output: `make reference`.

Everything comes from `--help` as a user sees it, so the page cannot describe anything that the
program does not have.
"""

from __future__ import annotations

import re
import textwrap
from collections.abc import Iterable, Iterator, Mapping

from msgspec import Struct
from typer.testing import CliRunner

from bkctl.cli import COMMANDS, app
from tests.support.oracles import ROOT

PAGE = ROOT / "docs" / "reference.md"
_WIDE = 1 << 20
_OPTION = re.compile(r"  (\S.*?)(?:  +(\S.*))?")
# What Typer says of an argument's type.
_TYPE = re.compile(r" <(?:str|list\[str\])>$")
_HEADING = re.compile(r"^([A-Z].*):\n(?=  )", re.M)
_HEAD = """\
# Reference

Every command with its options, defaults and exit codes. `make reference` writes this page from the
program's own help, and a test holds it to that.
"""
_VARIABLES = "Dots and dashes are underscores there: `BKCTL_CRYPTER_KEY_FILE`.\n"

Options = dict[str, str]
"""What each option means, by how it is written."""


class Help(Struct, frozen=True):
    """What `--help` says of a command."""

    usage: str
    paragraphs: tuple[str, ...]
    examples: str
    exit_codes: str
    options: Mapping[str, Options]


def read_help(*command: str) -> Help:
    """Ask the program for its help, too wide for any line to be broken."""
    asked = [*command, "--help-all"] if command else ["--help"]
    result = CliRunner().invoke(app, asked, terminal_width=_WIDE)
    assert result.exit_code == 0, result.stderr
    told, *sections = _HEADING.split(result.stdout)
    usage, *parts = re.split(r"\n\s*\n", told.rstrip())
    paragraphs: list[str] = []
    examples = ""
    for part in map(textwrap.dedent, parts):
        if part.startswith("Example:\n"):
            examples = textwrap.dedent(part.removeprefix("Example:\n"))
        elif "\n" in part and not part.startswith("Exit codes: "):
            paragraphs.append(f"```\n{part}\n```")
        else:
            paragraphs.append(" ".join(part.split()))
    exit_codes = next(each for each in paragraphs if each.startswith("Exit codes: "))
    paragraphs.remove(exit_codes)
    return Help(
        usage.removeprefix("Usage: "),
        tuple(paragraphs),
        examples,
        exit_codes.removeprefix("Exit codes: "),
        {
            heading: dict(_options(section.strip("\n")))
            for heading, section in zip(sections[::2], sections[1::2], strict=True)
            if heading != "Commands"
        },
    )


def _options(text: str) -> Iterator[tuple[str, str]]:
    written = ""
    for line in text.splitlines():
        if found := _OPTION.fullmatch(line):
            written = _TYPE.sub("", found[1])
            if found[2] and "--help" not in written:
                yield written, found[2]
        else:  # the column of options was too narrow
            yield written, line.strip()


def reference() -> str:
    """The whole page."""
    helps = {name: read_help(name) for name in sorted(COMMANDS)}
    first, *others = (_joined(each.options) for each in helps.values())
    common = {name: first[name] for name in first if all(name in each for each in others)}
    program = read_help()
    parts = [
        _HEAD,
        *map(_prose, program.paragraphs[1:]),
        _VARIABLES,
        _table("command", ((f"[{name}](#bkctl-{name})", _text(COMMANDS[name])) for name in helps)),
        "Exit codes of all commands; each says below which are its own:\n",
        _exit_codes(program.exit_codes),
        "## Options of every command\n",
        _option_tables({"": common}),
    ]
    for name, each in helps.items():
        own = {
            heading: {name: text for name, text in options.items() if name not in common}
            for heading, options in each.options.items()
        }
        parts += [
            f"## bkctl {name}\n",
            f"`{each.usage}`\n",
            *map(_prose, each.paragraphs),
            _examples(each.examples) if each.examples else "",
            _option_tables(own),
            _exit_codes(each.exit_codes),
        ]
    return "\n".join(part for part in parts if part)


def _examples(told: str) -> str:
    return f"<!-- not run: names of many places -->\n```sh\n{told}\n```\n"


def _exit_codes(told: str) -> str:
    """The codes as a list; what is said behind the last one comes after it."""
    *codes, last = re.split(r"; (?=\d)", told)
    last, _, rest = last.partition(". ")
    pairs = (code.split(" ", 1) for code in [*codes, last.rstrip(".")])
    lines = (f"- `{number.replace('/', '`, `')}`: {_text(text)}\n" for number, text in pairs)
    listed = "".join(lines)
    return f"{listed}\n{_prose(rest)}" if rest else listed


def _joined(groups: Mapping[str, Options]) -> Options:
    return {name: text for options in groups.values() for name, text in options.items()}


def _option_tables(groups: Mapping[str, Options]) -> str:
    """One table, with the headings of its groups between the options."""
    rows: list[tuple[str, str]] = []
    for heading, options in groups.items():
        if options and heading not in ("", "Options", "Arguments"):
            rows.append((f"**{heading}**", ""))
        rows += [
            (f"`{name}`".replace("|", r"\|"), _meaning(text)) for name, text in options.items()
        ]
    return _table("option", rows) if rows else ""


def _table(of: str, rows: Iterable[tuple[str, str]]) -> str:
    lines = (f"| {name} | {text} |\n" for name, text in rows)
    return f"| {of} | |\n|---|---|\n{''.join(lines)}"


def _meaning(text: str) -> str:
    """What an option is for, with its default and least value in words."""
    text, _, noted = text.partition("  [")
    text = _text(text)
    for note in filter(None, noted.rstrip("]").split("; ")):
        kind, _, value = note.partition(": ")
        if kind == "default":
            text += f" Default: `{value}`."
        elif kind.startswith("x>="):
            text += f" Minimum value: {kind[3:]}."
        else:
            text += f" ({note})"
    return text


def _prose(text: str) -> str:
    if text.startswith("```"):
        return f"{text}\n"
    return f"{_text(text)}\n"


def _text(text: str) -> str:
    """Plain text as Markdown, with options as code."""
    text = re.sub(r"([*<|\\])", r"\\\1", text)
    return re.sub(r"(?<![\w`-])(--[a-z][a-z0-9]*(?:[.-][a-z0-9]+)*)", r"`\1`", text)


if __name__ == "__main__":
    PAGE.write_text(reference(), "utf-8")
