"""Format a command's help: one screen for --help, and every option for --help-all."""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import bkctl

IS_ALL = "bkctl.help_all"
_MOST_EXAMPLES = 3
# The options that --help shows. Commands that are not listed here show all their own options.
_EVERYDAY = {
    "backup": "--topology --db --region-map --storage --incremental --full-every --start-ts "
    "--end-ts --resume --filter --pd --allow-minority --jobs --read-limit "
    "--ssh-accept-new --warnings-only",
    "bench": "--store --rows --runs --codec --jobs --db",
    "changes": "--start-ts --end-ts --txn --filter --format --to --pd --db --topology "
    "--storage --log",
    "copy": "--store-id --dry-run --wait-others --rate-limit --json",
    "delete": "--storage --with-dependents --dry-run --wait-others --json",
    "doctor": "--topology --db --storage --raft-dir --wal-dir --master-key --work-dir --jobs "
    "--json",
    "prune": "--storage --store-id --keep-last --keep-daily --keep-weekly --keep-monthly "
    "--keep-within --keep-tag --leftovers-after --dry-run --json",
    "export": "--storage --db --topology --to --format --filter --at --file-size --compression "
    "--accounts --log --before-drop --resume --dry-run --jobs",
    "merge": "--storage --name --resume --dry-run --jobs",
    "ranges": "--topology --db --region-map --start-ts --end-ts --filter --start-key "
    "--end-key --csv",
    "regions": "--db --region-map --pd --check --raft",
    "restore": "--storage --at --log --to --update --pd --as-new --tidb --rename --filter "
    "--replace --accounts --before-drop --topology --verify --resume --dry-run",
    "status": "--storage --log --max-age --store-id --metrics-file --json",
    "undo": "--txn --start-ts --end-ts --filter --tidb --apply --overwrite --pd --storage --log",
    "verify": "--storage --log --all --level --subset --against --topology --region-map --jobs",
}
# Options that every command has. Only --help-all shows them.
_COMMON = frozenset(
    {
        "--config",
        "--ignore-setting",
        "--log-format",
        "--log-file",
        "--redact",
        "--help-all",
        "--quiet",
        "--warnings-only",
    }
)
_LAST = "Settings and output"
_END = re.compile(r"[.;] |  \[|, like ")


def write_help(command: Any, ctx: Any, formatter: Any) -> None:
    """Write a command's short help, or its full help if --help-all was specified."""
    command.format_usage(ctx, formatter)
    if ctx.meta.get(IS_ALL):
        command.format_help_text(ctx, formatter)
        _write_options(ctx, formatter, command.get_params(ctx))
        write_manual_location(formatter)
        return
    purpose, _, text = inspect.cleandoc(command.help or "").partition("\n")
    formatter.write_paragraph()
    with formatter.indentation():
        formatter.write_text(purpose)
        formatter.write_paragraph()
        formatter.write_text("\b\nExamples:\n" + "\n".join(_examples(text)))
    every = command.get_params(ctx)
    everyday = [each for each in every if _is_everyday(command, each)]
    _write_options(ctx, formatter, everyday, is_short=True)
    count = sum(each.param_type_name == "option" for each in every)
    formatter.write_paragraph()
    formatter.write_text(
        f"All {count} options, details and exit codes: {ctx.command_path} --help-all"
    )


def write_paragraphs(formatter: Any, text: str) -> None:
    """Write indented text to the help, after an empty line."""
    formatter.write_paragraph()
    with formatter.indentation():
        formatter.write_text(text)


def write_manual_location(formatter: Any) -> None:
    """Write where the manual's pages, which the help and the messages cite, are installed."""
    package = Path(bkctl.__file__).resolve().parent
    is_checkout = not (package / "manual").is_dir()
    with formatter.section("Manual"):
        formatter.write_text(
            f"\b\n{(package.parent if is_checkout else package / 'manual') / 'docs'}"
        )


def argument_metavar(parameter: Any) -> str:
    """Return the placeholder for a positional argument in the help, such as `NAME...`."""
    return str(parameter.metavar or parameter.name.upper())


def _examples(text: str) -> Iterator[str]:
    """Yield the lines of the first few examples in a help text, including continuation lines."""
    _, _, examples = text.partition("Example:\n")
    count, is_continuation = 0, False
    for line in examples.partition("\n\n")[0].splitlines():
        count += not is_continuation
        if count > _MOST_EXAMPLES:
            return
        is_continuation = line.endswith("\\")
        yield line


def _is_everyday(command: Any, parameter: Any) -> bool:
    if parameter.param_type_name == "argument":
        return True
    names = set(parameter.opts)
    if (everyday := _EVERYDAY.get(command.name)) is not None:
        return bool(names.intersection(everyday.split()))
    return not names & _COMMON and "--help" not in names


def _first_clause(description: str) -> str:
    """Return an option's description up to the first end of a clause outside parentheses."""
    clauses = (description[: end.start()] for end in _END.finditer(description))
    whole = (each for each in clauses if each.count("(") == each.count(")"))
    return next(whole, description).rstrip(".")


def _write_options(
    ctx: Any, formatter: Any, parameters: Sequence[Any], *, is_short: bool = False
) -> None:
    """Write the list of options to the help, grouped under their headings.

    With `is_short`, each option's description is cut after its first clause.
    """
    groups: dict[str, list[tuple[str, str]]] = {}
    for parameter in parameters:
        if (record := parameter.get_help_record(ctx)) is None:
            continue
        usage, description = record
        heading = getattr(parameter, "rich_help_panel", None) or "Options"
        if parameter.param_type_name == "argument":
            heading, usage = "Arguments", argument_metavar(parameter)
        elif "--help" in parameter.opts:
            heading = _LAST
        if is_short:
            description = _first_clause(description)
        groups.setdefault(heading, []).append((usage, description))
    for heading in sorted(groups, key=lambda each: (each != "Arguments", each == _LAST)):
        with formatter.section(heading):
            formatter.write_dl(groups[heading])
