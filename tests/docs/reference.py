"""Generates docs/reference.md from the program's help output: `make reference`.

Everything comes from `--help` as a user sees it, so the page cannot describe anything that the
program does not have. An option that means the same in several commands is described once.
"""

from __future__ import annotations

import re
import textwrap
from collections.abc import Iterable, Iterator, Mapping, Sequence
from statistics import mode

from msgspec import Struct
from typer.testing import CliRunner

from bkctl.cli import COMMANDS, app
from tests.support.oracles import ROOT

PAGE = ROOT / "docs" / "reference.md"
_WIDE = 1 << 20
_OPTION = re.compile(r"  (\S.*?)(?:  +(\S.*))?")
_NAME = re.compile(r"(?<![\w`-])(--[a-z][a-z0-9]*(?:[.-][a-z0-9]+)*)")
# What Typer says of an argument's type.
_TYPE = re.compile(r" <(?:str|list\[str\])>$")
_HEADING = re.compile(r"^([A-Z].*):\n(?=  )", re.M)
_HEAD = """\
# Reference

This page lists every command with its options, defaults and exit codes. Options that several
commands have are described once, under [Shared options](#shared-options). `make reference`
generates the page from the program's help; `--help-all` prints all options of one command.
"""
_VARIABLES = "In a variable's name, dots and dashes become underscores: `BKCTL_CRYPTER_KEY_FILE`.\n"
_INTERRUPTED = "- `129`, `130`, `143`: interrupted\n"
_EVERY_COMMAND = "Options of every command"

Options = dict[str, str]
"""What each option means, by how it is written."""


class Help(Struct, frozen=True):
    """The parsed `--help` output of a command."""

    usage: str
    paragraphs: tuple[str, ...]
    examples: str
    exit_codes: str
    options: Mapping[str, Options]


class SharedOption(Struct, frozen=True):
    """An option that has the same description in several commands, and its section on the page."""

    usage: str
    description: str
    section: str
    commands: tuple[str, ...]


def read_help(*command: str) -> Help:
    """Return a command's parsed help, requested at a width at which no line wraps."""
    asked = [*command, "--help-all"] if command else ["--help"]
    result = CliRunner().invoke(app, asked, terminal_width=_WIDE)
    assert result.exit_code == 0, result.stderr
    # The program's own sections list the commands, and stand between its paragraphs.
    text = result.stdout if command else re.sub(r"(?m)^[A-Z].*:\n(  .*\n)+", "", result.stdout)
    told, *sections = _HEADING.split(text)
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
            if heading != "Manual"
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
    """Return the text of the page."""
    helps = {name: read_help(name) for name in sorted(COMMANDS)}
    shared = _find_shared_options(helps)
    program = read_help()
    parts = [
        _HEAD,
        *map(_prose, program.paragraphs[1:]),
        _VARIABLES,
        f"Commands: {', '.join(f'[{name}](#bkctl-{name})' for name in helps)}.\n",
        "These are the exit codes. Each command's section says what those below 129 mean for it.\n",
        _exit_codes(program.exit_codes),
    ]
    for name, each in helps.items():
        linked = {option.usage: option for option in shared if name in option.commands}
        own = {
            heading: {usage: text for usage, text in options.items() if usage not in linked}
            for heading, options in each.options.items()
        }
        parts += [
            f"## bkctl {name}\n",
            f"`{each.usage}`\n",
            *map(_prose, each.paragraphs),
            _examples(each.examples) if each.examples else "",
            _option_tables(own),
            _link_shared_options(linked.values()),
            "Exit codes:\n",
            _exit_codes(each.exit_codes).replace(_INTERRUPTED, ""),
        ]
    parts.append("## Shared options\n")
    for section, members in _group_by_section(shared).items():
        parts += [f"### {section}\n", _describe_shared_options(members)]
    return "\n".join(part for part in parts if part)


def _find_shared_options(helps: Mapping[str, Help]) -> list[SharedOption]:
    """Return the options that several commands describe alike, each under its usual heading."""
    uses: dict[tuple[str, str], dict[str, str]] = {}
    for command, each in helps.items():
        for heading, options in each.options.items():
            for option in options.items():
                uses.setdefault(option, {})[command] = heading
    shared = []
    for (usage, description), headings in uses.items():
        if len(headings) > 1 and usage.startswith("-"):
            named = mode(headings.values()).replace("Options", "General")
            section = _EVERY_COMMAND if len(headings) == len(helps) else named
            shared.append(SharedOption(usage, description, section, tuple(headings)))
    return shared


def _group_by_section(options: Iterable[SharedOption]) -> dict[str, list[SharedOption]]:
    sections: dict[str, list[SharedOption]] = {}
    for option in sorted(options, key=lambda each: (each.section != _EVERY_COMMAND, each.section)):
        sections.setdefault(option.section, []).append(option)
    return sections


def _link_shared_options(options: Iterable[SharedOption]) -> str:
    """Return a list that names a command's shared options, and links to their descriptions."""
    lines = ["Shared options:\n\n"]
    for section, members in _group_by_section(options).items():
        link = f"[{section}](#{section.lower().replace(' ', '-')})"
        names = ", ".join(f"`{name}`" for each in members for name in _NAME.findall(each.usage))
        lines.append(f"- {link}\n" if section == _EVERY_COMMAND else f"- {link}: {names}\n")
    return "".join(lines)


def _describe_shared_options(options: Sequence[SharedOption]) -> str:
    """Return a section's table. An option with several meanings has a row for each."""
    names = [option.usage.split()[0] for option in options]
    rows = []
    for name, option in sorted(zip(names, options, strict=True), key=lambda x: names.index(x[0])):
        scope = f"**In {', '.join(option.commands)}:** " if names.count(name) > 1 else ""
        rows.append((_code(option.usage), scope + _meaning(option.description)))
    return _table("Option", rows)


def _examples(told: str) -> str:
    return f"<!-- not run: names of many places -->\n```sh\n{told}\n```\n"


def _exit_codes(told: str) -> str:
    """Format the help's exit codes as a Markdown list, followed by any remaining sentences."""
    *codes, last = re.split(r"; (?=\d)", told)
    last, _, rest = last.partition(". ")
    pairs = (code.split(" ", 1) for code in [*codes, last.rstrip(".")])
    lines = (f"- `{number.replace('/', '`, `')}`: {_text(text)}\n" for number, text in pairs)
    listed = "".join(lines)
    return f"{listed}\n{_prose(rest)}" if rest else listed


def _code(usage: str) -> str:
    return f"`{usage}`".replace("|", r"\|")


def _option_tables(groups: Mapping[str, Options]) -> str:
    """Return one Markdown table of all options, with a heading row for each named group."""
    rows: list[tuple[str, str]] = []
    for heading, options in groups.items():
        if options and heading not in ("", "Options", "Arguments"):
            rows.append((f"**{heading}**", ""))
        rows += [(_code(usage), _meaning(text)) for usage, text in options.items()]
    return _table("Option", rows) if rows else ""


def _table(of: str, rows: Iterable[tuple[str, str]]) -> str:
    lines = (f"| {name} | {text} |\n" for name, text in rows)
    return f"| {of} | Description |\n|---|---|\n{''.join(lines)}"


def _meaning(text: str) -> str:
    """Return an option's help as Markdown, with its default and minimum as sentences."""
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
    """Convert plain text to Markdown, with option names formatted as code."""
    text = re.sub(r"([*<|\\])", r"\\\1", text)
    return _NAME.sub(r"`\1`", text).replace(r"`-\*", "-*`")


if __name__ == "__main__":
    PAGE.write_text(reference(), "utf-8")
