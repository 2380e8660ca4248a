"""Compute tab completion candidates for `bkctl __complete`, which the shell scripts call.

    bkctl __complete bash REPLACED LINE    the text bash will replace, and the line up to the cursor
    bkctl __complete zsh|fish WORD...      the words after `bkctl`; the last one is incomplete

The output has one candidate per line, with a description in the shell's format. It is empty where a
file name or any value is allowed. Completion never uses the network and never reports errors.
"""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Iterator, Sequence
from enum import Enum
from pathlib import Path
from typing import Any

from bkctl.commands.framework.config_file import setting_in_file
from bkctl.errors import BkctlError
from bkctl.repository.backupmeta.names import META_NAME

# Names that need no quoting in any shell. Other names are not offered.
_PLAIN = re.compile(r"[A-Za-z0-9_][A-Za-z0-9._-]*")
# The literal choices in a metavar such as `FILE|pd|store|none`.
_LITERAL = re.compile(r"[a-z]+")
_VALUES = {
    "CODEC": ("zstd", "lz4", "snappy", "none"),
    "METHOD": ("plaintext", "aes128-ctr", "aes192-ctr", "aes256-ctr"),
}
_MAX_FOLDERS = 10_000

Candidate = tuple[str, str]
"""A completion value and its description."""


def answer(ctx: Any, group: Any, arguments: Sequence[str]) -> str:
    """Return the tab completions for a partly typed bkctl command line, formatted for the shell.

    `group` is the top-level command. `arguments` are the words that the shell's completion script
    passes to `bkctl __complete`.
    """
    shell, *words = arguments or [""]
    replaced = ""
    if shell == "bash":
        replaced, line = [*words, "", ""][:2]
        words = _split(line)[1:]
    words = words or [""]
    found = [each for each in _candidates(ctx, group, words) if each[0].startswith(words[-1])]
    if shell == "bash":
        kept = words[-1].removesuffix(replaced) if words[-1].endswith(replaced) else ""
        return "".join(f"{value.removeprefix(kept)}\n" for value, _ in found)
    if shell == "zsh":
        found = [(value.replace("\\", "\\\\").replace(":", "\\:"), why) for value, why in found]
    between = ":" if shell == "zsh" else "\t"
    return "".join(f"{value}{between if why else ''}{why}\n" for value, why in found)


def _split(line: str) -> list[str]:
    """Split a command line into words. The last word may be missing its closing quote."""
    for ending in ("", '"', "'", "\\"):
        try:
            words = shlex.split(line + ending)
        except ValueError:
            continue
        return words if ending or not line[-1:].isspace() else [*words, ""]
    return []


def _candidates(ctx: Any, group: Any, words: Sequence[str]) -> Iterator[Candidate]:
    """Yield all tab completions that are allowed at the position of the last word in `words`.

    The caller filters them by what the user has typed so far.
    """
    command, given = _find_subcommand(ctx, group, words[:-1])
    current = words[-1]
    parameters = command.get_params(ctx)
    before = given[-1] if given else ""
    option, _, _ = current.partition("=")
    if "=" in current and (parameter := _option(parameters, option)) is not None:
        values = _values(command, parameter, words)
        yield from ((f"{option}={value}", purpose) for value, purpose in values)
    elif "=" not in before and _takes_value(parameter := _option(parameters, before)):
        yield from _values(command, parameter, words)
    elif current.startswith("-"):
        yield from _options(parameters, given)
    elif command is group:
        yield from group.purposes()
    else:
        for parameter in parameters:
            if parameter.param_type_name == "argument":
                yield from _values(command, parameter, words)


def _find_subcommand(ctx: Any, group: Any, words: Sequence[str]) -> tuple[Any, Sequence[str]]:
    """Find the subcommand in the typed `words`, and return it with the words that follow it.

    If no subcommand has been typed yet, return the top-level command `group` and all words.
    """
    parameters, pending_option = group.get_params(ctx), None
    for position, word in enumerate(words):
        if pending_option is None and word in group.list_commands(ctx):
            return group.get_command(ctx, word), words[position + 1 :]
        is_value = pending_option is not None
        pending_option = None if is_value or "=" in word else _option(parameters, word)
        pending_option = pending_option if _takes_value(pending_option) else None
    return group, words


def _option(parameters: Sequence[Any], name: str) -> Any:
    return next((each for each in parameters if name.startswith("-") and name in each.opts), None)


def _takes_value(parameter: Any) -> bool:
    return parameter is not None and not parameter.is_flag


def _options(parameters: Sequence[Any], given: Sequence[str]) -> Iterator[Candidate]:
    names = {word.partition("=")[0] for word in given}
    for parameter in parameters:
        if parameter.param_type_name != "option" or parameter.hidden:
            continue
        every = [name for name in (*parameter.opts, *parameter.secondary_opts) if name[:2] == "--"]
        if parameter.multiple or not names.intersection(every):
            yield from ((name, _purpose(parameter)) for name in every)


def _purpose(parameter: Any) -> str:
    return " ".join((parameter.help or "").split())


def _values(command: Any, parameter: Any, words: Sequence[str]) -> Iterator[Candidate]:
    """Yield the tab completions for the value of a command's option or argument.

    Yield nothing if `parameter` accepts any value. `words` is the command line typed so far.
    """
    descriptor = getattr(parameter, "type_descriptor", None)
    kind = descriptor.annotation if descriptor else None
    metavar = (parameter.metavar or "").strip("[].")
    if isinstance(kind, type) and issubclass(kind, Enum):
        yield from ((str(each.value), "") for each in kind)
    elif metavar == "NAME":
        if "latest" in _purpose(parameter):
            yield "latest", "the newest complete backup"
        # When creating or sealing a backup, only the name of an unfinished one is useful.
        creates_backup = parameter.param_type_name == "option" and command.name in (
            "backup",
            "merge",
        )
        is_complete = not (creates_backup or command.name == "seal")
        yield from ((name, "") for name in _backups(command.name, words, is_complete))
    else:
        literal = _VALUES.get(metavar) or filter(_LITERAL.fullmatch, metavar.split("|"))
        yield from ((value, "") for value in literal)


def _backups(command: str, words: Sequence[str], is_complete: bool) -> list[str]:
    """Return backup names from a local repository for tab completion, newest first.

    `is_complete` selects either the complete backups or the unfinished ones.
    """
    url = _typed_value("--storage", words) or os.environ.get("BKCTL_STORAGE")
    try:
        if url is None:
            config = _typed_value("--config", words) or os.environ.get("BKCTL_CONFIG")
            url = setting_in_file(command, "storage", Path(config) if config else None)
        place = re.sub("^(local|file)://", "", url or "")
        if not place or "://" in place:
            return []
        with os.scandir(place) as entries:
            names = [entry.name for entry, _ in zip(entries, range(_MAX_FOLDERS), strict=False)]
    except (BkctlError, OSError, ValueError):
        return []  # the command itself will report the error
    return [
        name
        for name in sorted(filter(_PLAIN.fullmatch, names), reverse=True)
        if os.path.isdir(os.path.join(place, name))
        and os.path.exists(os.path.join(place, name, META_NAME)) == is_complete
    ]


def _typed_value(option: str, words: Sequence[str]) -> str | None:
    """Return the value of `option` in the partly typed command line, or None if it is absent."""
    for position, word in enumerate(words[:-1]):
        name, equals, value = word.partition("=")
        if name == option:
            return value if equals else words[position + 1]
    return None
