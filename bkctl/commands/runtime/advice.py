"""Turn advice into a complete command, from the options that the user has typed."""

from __future__ import annotations

import inspect
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, get_args

from bkctl.commands.framework.command_line import arguments_of, positionals_of
from bkctl.commands.framework.config_file import is_typed, typed_config
from bkctl.commands.runtime.remedies import PARAMS
from bkctl.errors import BACKUP_ARGUMENT, Advice, BkctlError
from bkctl.repository.backupmeta.names import LATEST
from bkctl.ui.terminal import redaction
from bkctl.ui.terminal.shell import shell_command
from bkctl.verdict.kinds import Flag, Overrule


@contextmanager
def naming_commands(ctx: Any) -> Iterator[None]:
    """Set the `steps` of an error of the command `ctx`, with the destructive ones last.

    If all are destructive, a preview comes first.
    """
    try:
        yield
    except BkctlError as e:
        marked = (_with_replaced_tables(ctx, each) for each in advice_of(e))
        ordered = sorted(marked, key=lambda each: bool(each.destroys))
        usable = [each for each in ordered if advised_command(ctx, each)]
        if usable and usable[0].destroys and not ctx.params.get("dry_run"):
            usable.insert(0, _preview(ctx, usable[0]))
        commands = [(each, advised_command(ctx, each)) for each in usable]
        e.advice = tuple(each for each, command in commands if command)
        e.steps = tuple(_step(each, command) for each, command in commands if command)
        if e.steps and (secrets := ", ".join(_options_with_secrets(ctx))):
            e.args = (f"{str(e).rstrip('.')}. Add your {secrets} to the following",)
        raise


def _with_replaced_tables(ctx: Any, advice: Advice) -> Advice:
    """Mark `advice` as destructive if it makes a typed --replace accept doubtful data."""
    values = advice.values
    is_doubtful = any(map(values.get, (*Flag, "partial", "fill_from")))
    is_doubtful |= values.get("overrule") == [Overrule.FINDINGS]
    if is_doubtful and values.get("replace", ctx.params.get("replace")) and not advice.command:
        return advice._replace(destroys="the live tables that this doubtful data replaces")
    return advice


def _preview(ctx: Any, advice: Advice) -> Advice:
    harmless = {"apply": None} if ctx.params.get("apply") else {"dry_run": True}
    return Advice("To preview the next command", {**advice.values, **harmless}, advice.command)


def _step(advice: Advice, command: str) -> str:
    loss = advice.destroys and f", which destroys {advice.destroys}"
    return f"{advice.purpose}{loss}, run: {command}"


def _options_with_secrets(ctx: Any) -> Iterator[str]:
    """Yield the typed options that an advised command lacks, or has only in a masked form."""
    from bkctl.storage.spec import MASK

    values = ctx.meta[PARAMS]
    for name, each in inspect.signature(ctx.command.callback).parameters.items():
        if name in values and is_typed(ctx, name):
            whole, shown = (arguments_of([each], values, unmasked=e) for e in ([name], []))
            if whole != shown and (not shown or MASK in "".join(shown)):
                yield whole[0]


def advice_of(error: BaseException | None) -> tuple[Advice, ...]:
    """Return the advice of `error`, or else that of the error which has caused it."""
    if not isinstance(error, BkctlError):
        return ()
    return error.advice or advice_of(error.__cause__)


def advised_command(ctx: Any, advice: Advice) -> str | None:
    """Return the command line for `advice`, or None if it cannot help the command `ctx`.

    That is so if the command has no such option, or if the user has already typed all of it.
    """
    name, group = advice.command or ctx.info_name, ctx.parent
    declared = inspect.signature(group.command.get_command(group, name).callback).parameters
    typed = {each: value for each, value in ctx.meta[PARAMS].items() if is_typed(ctx, each)}
    advice = _with_backup_argument(advice, declared.values(), typed)
    values = typed | {
        each: [*dict.fromkeys([*(typed.get(each) or ()), *value])] if type(value) is list else value
        for each, value in advice.values.items()
    }
    if advice.values.get("at") is not None and "before_drop" not in advice.values:
        values["before_drop"] = None
    added = {each for each, value in advice.values.items() if value is not None}

    def words(of: dict[str, object]) -> list[str]:
        options = arguments_of(declared.values(), of, explicit=of)
        return [*positionals_of(declared.values(), of), *options]

    if added - declared.keys() or (name == ctx.info_name and words(values) == words(typed)):
        return None
    config = ["--config", str(path)] if (path := typed_config(ctx)) else []
    return shell_command([name, *words(values), *config, *["--redact"] * redaction.is_on()])


def _with_backup_argument(
    advice: Advice, declared: Iterable[inspect.Parameter], typed: Mapping[str, Any]
) -> Advice:
    """Give `BACKUP_ARGUMENT` the name that the command has for it, if it has that argument."""
    values = dict(advice.values)
    for each in declared if BACKUP_ARGUMENT in values else ():
        metavars = (getattr(mark, "metavar", None) for mark in get_args(each.annotation)[1:])
        if BACKUP_ARGUMENT in (str(metavar).removesuffix("...") for metavar in metavars):
            backup, given = values.pop(BACKUP_ARGUMENT), typed.get(each.name)
            names = given if given and isinstance(given, list | tuple) else [LATEST]
            values[each.name] = tuple(backup if name == LATEST else name for name in names)
            if not typed.get("log_url"):  # With a log, --at is the time to apply it up to.
                values |= {"at": None, "before_drop": None}
            break
    return advice._replace(values=values)
