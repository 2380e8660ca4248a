"""The command line: which commands there are, what they have in common, and how errors end.

Results go to stdout, all else to stderr. The exit code of an error belongs to its class in
`bkctl.errors`. A user's mistake, a damaged input, an interrupt or a closed pipe never ends in a
traceback: only a fault of the program does.
"""

from __future__ import annotations

import contextlib
import errno
import importlib
import os
import sys
import threading
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Annotated, Any, NoReturn

import typer
from typer.core import TyperCommand, TyperGroup

from bkctl import __version__, build_commit
from bkctl.commands.framework.config_file import value_origin, warn_of_variables
from bkctl.commands.framework.help import write_help, written_argument
from bkctl.commands.framework.option_groups import flattened
from bkctl.commands.parsing.scalars import understand
from bkctl.commands.runtime.exit_codes import UNWINDING, exit_code_of
from bkctl.errors import BkctlError
from bkctl.process import interrupts
from bkctl.process.files.access import private_files
from bkctl.process.shortage import LACKING, starved, what_failed
from bkctl.ui.terminal import log, quiet, redaction
from bkctl.ui.terminal import table_names as naming

HELP = """Consistent, verifiable, restorable backups of TiKV stores, straight from their RocksDB
directories.

\b
Example:
  bkctl ranges --db /var/lib/tikv --region-map regions.json

Every option can stand in a file (--config, else ./bkctl.toml, else ~/.config/bkctl/config.toml) or
in a variable: BKCTL_REGION_MAP sets --region-map. The command line wins, then the variable.

\b
Exit codes: 0 done; 1 failed; 2 bad option or unreadable input, nothing was
started; 3 some ranges failed; 4 some ranges failed, all on locked keys;
5 verify found damage; 6 another run holds the repository's lock;
7 published, but some regions lacked a majority; 8 published without what a
damaged store has lost; 129/130/143 interrupted.
"""


COMMANDS = {
    "backup": "Take a backup of a store as of --end-ts.",
    "bench": "Measure backup speed on this machine.",
    "completion": "Print what makes a shell complete commands, options and values.",
    "copy": "Copy backups, with all they build on, into another repository, verified on the way.",
    "delete": "Delete backups by their names, and what runs left unfinished.",
    "export": "Write tables as Parquet, CSV or SQL, out of backups or straight from stores.",
    "get": "Read one key out of a backup, with all it builds on, without restoring it.",
    "list": "List the backups of a repository, incrementals below what they build on.",
    "merge": "Merge a chain into one full backup as of its end, from the backups alone.",
    "pin": "Pin backups: bkctl prune keeps them, with all they build on.",
    "prune": "Remove the backups that no --keep option keeps, and what dead runs left.",
    "ranges": "Plan a backup and show its ranges, without reading data but TiDB's schemas.",
    "regions": "Print a store's own regions as PD's JSON, those of several stores, or check a "
    "region map.",
    "restore": "Restore a backup, with all it builds on, into a cluster or a directory.",
    "scan": "Read a range of keys out of a backup, with all it builds on, without restoring it.",
    "seal": "Seal the backup NAME: check its parts, and publish it.",
    "show": "Show one backup: window, ranges, figures by column family and region, files, report.",
    "tag": "Change the tags of backups, which bkctl prune --keep-tag goes by.",
    "tso": "Convert timestamps: a TSO to its time, a time to its TSO.",
    "unpin": "Unpin backups: bkctl prune may remove them again.",
    "verify": "Prove backups whole: the newest one, those that are named, or --all.",
}
_MODULES = {
    "backup": "bkctl.commands.backup.command",
    "bench": "bkctl.commands.bench",
    "completion": "bkctl.commands.query.completion",
    "copy": "bkctl.commands.repo.copy",
    "delete": "bkctl.commands.repo.delete",
    "export": "bkctl.commands.restore.export",
    "get": "bkctl.commands.query.get",
    "list": "bkctl.commands.query.list",
    "merge": "bkctl.commands.repo.merge",
    "pin": "bkctl.commands.repo.pin",
    "prune": "bkctl.commands.repo.prune",
    "ranges": "bkctl.commands.backup.ranges",
    "regions": "bkctl.commands.query.regions",
    "restore": "bkctl.commands.restore.command",
    "scan": "bkctl.commands.query.scan",
    "seal": "bkctl.commands.backup.seal",
    "show": "bkctl.commands.query.show",
    "tag": "bkctl.commands.repo.tag",
    "tso": "bkctl.commands.query.tso",
    "unpin": "bkctl.commands.repo.unpin",
    "verify": "bkctl.commands.repo.verify",
}
"""All commands, and what each is for: the first line of its help."""

WATCHED = frozenset({"copy", "export", "merge", "prune", "restore", "verify"})
"""Those that `bkctl.commands.runtime.command_reporting` watches over."""


class BkctlGroup(TyperGroup):
    """The program: whatever a command raises becomes one line on stderr and an exit code.

    A command is loaded when it is asked for: all of them take longer than many a run of one.
    """

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Read what stands before the command."""
        if not args:
            return super().parse_args(ctx, args)  # which prints the help
        if args[0] == "__complete":
            self._complete(ctx, args[1:])
        if args[0] == "help":
            args = [*args[1:], "--help"]
        ctx.meta["bkctl.json"] = _asks_for_json(args)  # also of a command that there is not
        try:
            return super().parse_args(ctx, args)
        except typer.TyperException as e:
            self._explain_misplaced(ctx, args, e)
            _complain(e, is_json=ctx.meta["bkctl.json"])

    def _explain_misplaced(self, ctx: Any, args: list[str], error: Any) -> None:
        """Say of an option before the command that it belongs behind it, if the command has it."""
        option = getattr(error, "option_name", None)
        name = next((arg for arg in args if arg in COMMANDS), None)
        if name and any(option in known.opts for known in self.get_command(ctx, name).params):
            error.message = f"{option} is an option of {name}; write bkctl {name} {option}"
            error.possibilities = None

    def get_params(self, ctx: Any) -> list[Any]:
        """What may stand before the command."""
        return list(map(understand, super().get_params(ctx)))

    def _complete(self, ctx: Any, arguments: list[str]) -> None:
        """Answer a shell that asks what may stand where the cursor is."""
        from bkctl.commands.query.completion_candidates import answer

        typer.echo(answer(ctx, self, arguments), nl=False)
        ctx.exit()

    def purposes(self) -> Iterable[tuple[str, str]]:
        """The names of all commands, and what each is for."""
        return COMMANDS.items()

    def list_commands(self, ctx: Any) -> list[str]:
        """The names of all commands."""
        return list(COMMANDS)

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        """Write what each command is for; none is loaded for that."""
        commands = [TyperCommand(name, short_help=purpose) for name, purpose in COMMANDS.items()]
        TyperGroup(commands=commands).format_commands(ctx, formatter)

    def get_command(self, ctx: Any, cmd_name: str) -> Any:
        """The command of that name; None if there is none, all being there to be suggested."""
        for name in (cmd_name,) if cmd_name in COMMANDS else COMMANDS:
            if name not in self.commands:
                self.commands[name] = _command(name)
        return super().get_command(ctx, cmd_name)

    def invoke(self, ctx: Any) -> Any:
        """Run the command that was named."""
        _open_missing_streams()
        log.use(log.LogFormat.JSON if ctx.meta["bkctl.json"] else log.LogFormat.TEXT)
        log.keep_in(None)
        naming.use(None)
        redaction.use(False)
        with private_files(), error_boundary():
            return super().invoke(ctx)


class BkctlCommand(TyperCommand):
    """A command; a complaint about an option's value says where the value came from."""

    def get_params(self, ctx: Any) -> list[Any]:
        """The command's options and arguments."""
        return list(map(understand, super().get_params(ctx)))

    def collect_usage_pieces(self, ctx: Any) -> list[str]:
        """What follows the command's name in its usage: arguments as they write themselves."""
        arguments = (each for each in self.params if each.param_type_name == "argument")
        return ["[OPTIONS]", *map(written_argument, arguments)]

    def format_help(self, ctx: Any, formatter: Any) -> None:
        """Write what --help says."""
        write_help(self, ctx, formatter)

    def invoke(self, ctx: Any) -> Any:
        """Run the command, and tell how it ended, if it is one that is watched over."""
        warn_of_variables(self)
        try:
            if self.name not in WATCHED:
                return super().invoke(ctx)
            from bkctl.commands.runtime.command_reporting import watched_over

            with watched_over(ctx):
                return super().invoke(ctx)
        except BaseException as e:
            quiet.end(went_well=exit_code_of(e) == 0)
            raise
        finally:
            quiet.end(went_well=True)

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Read the command's own part of the command line."""
        if _asks_for_json(args):  # also of what is wrong with the options themselves
            log.use(log.LogFormat.JSON)
        # Eager, but maybe not read yet when another option is complained of.
        redaction.use("--redact" in args or bool(os.environ.get("BKCTL_REDACT")))
        log_file = _asked(args, "--log-file", "BKCTL_LOG_FILE")
        try:
            return super().parse_args(ctx, args)
        except typer.BadParameter as e:
            name = e.param.name if e.param is not None else None
            if name and e.message and (origin := value_origin(ctx, name)):
                e.message = f"{e.message} ({origin})"
            raise
        except typer.TyperException:
            # No option has been looked at yet.
            if log_file:
                log.keep_in(Path(log_file))
            raise


def _asks_for_json(args: list[str]) -> bool:
    """Whether options, bad ones perhaps, ask for JSON lines; a file's are not known yet."""
    return _asked(args, "--log-format", "BKCTL_LOG_FORMAT") == log.LogFormat.JSON.value


def _asked(args: list[str], option: str, variable: str) -> str:
    """An option's text among options that may be bad, or in its variable; empty for none."""
    wanted = os.environ.get(variable, "")
    for position, arg in enumerate(args):
        name, _, value = arg.partition("=")
        if name == option:
            wanted = value or "".join(args[position + 1 : position + 2])
    return wanted


@contextlib.contextmanager
def error_boundary() -> Iterator[None]:
    """Turn errors meant for users into a line on stderr and `typer.Exit`; others pass."""
    try:
        with _signals_unwind():
            try:
                yield
            finally:
                sys.stdout.flush()
            interrupts.settle()
    except BkctlError as e:
        _say(e, str(e) if e.kind == "other" else f"{e.kind}: {e}", e.kind)
        raise typer.Exit(exit_code_of(e)) from None
    except BrokenPipeError:
        _flush_or_discard_stdout()
        raise typer.Exit(1) from None
    except OSError as e:
        is_output = not e.filename and e.errno not in LACKING - {errno.ENOSPC}
        _say(e, f"cannot write the output: {e.strerror or e}" if is_output else what_failed(e))
        _flush_or_discard_stdout()
        raise typer.Exit(1) from None
    except KeyboardInterrupt as e:
        _say(e, "interrupted")
        raise typer.Exit(exit_code_of(e)) from None
    except typer.TyperException as e:
        _complain(e, is_json=log.is_json())
    except Exception as e:
        if (want := starved(e)) is None:
            raise
        _say(e, what_failed(want))
        raise typer.Exit(1) from None


def _complain(error: Any, *, is_json: bool) -> NoReturn:
    """Say in one line what is wrong with the command line, and end."""
    if near := getattr(error, "possibilities", None):
        error.message += f". Did you mean {near[0]}?"
        error.possibilities = None
    message = error.format_message()
    if is_json:
        log.use(log.LogFormat.JSON)
    elif not near and message.startswith(("No such", "Missing")):
        command = error.ctx.command_path if error.ctx else "bkctl"
        message = f"{message.rstrip('.')}; see {command} --help"
    log.error("error", message, kind="other", exit_code=error.exit_code)
    raise typer.Exit(error.exit_code) from None


def _open_missing_streams() -> None:
    """Let a closed stdout or stderr (`>&-`), which Python has None for, be /dev/null."""
    sys.stdout = sys.stdout or open(os.devnull, "w")  # noqa: SIM115 - open to the end
    sys.stderr = sys.stderr or open(os.devnull, "w")  # noqa: SIM115


def _say(error: BaseException, message: str, kind: str = "other") -> None:
    log.error("error", message, kind=kind, exit_code=exit_code_of(error))


def _flush_or_discard_stdout() -> None:
    """Let what cannot be written go nowhere, or the interpreter would complain at its end."""
    try:
        sys.stdout.flush()
    except OSError:
        with contextlib.suppress(OSError):
            null = os.open(os.devnull, os.O_WRONLY)
            os.dup2(null, sys.stdout.fileno())
            os.close(null)


@contextlib.contextmanager
def _signals_unwind() -> Iterator[None]:
    if threading.current_thread() is not threading.main_thread():
        yield  # only the main thread may handle signals
        return

    interrupts.unsettle()
    with interrupts.unwinding(UNWINDING):
        yield


def _show_version(wanted: bool) -> None:
    if wanted:
        commit = build_commit()
        typer.echo(f"bkctl {__version__}" + (f" ({commit})" if commit else ""))
        raise typer.Exit


def _command(name: str) -> Any:
    """A command as Typer makes it of the function that its module names like itself."""
    from bkctl.commands.options.logging import with_log_options

    module = importlib.import_module(_MODULES[name])
    function = getattr(module, name if name != "list" else "list_")
    alone = _typer()
    settings = getattr(module, "CONTEXT", None)
    help_text = f"{COMMANDS[name]}\n\n{module.HELP}"
    alone.command(name, cls=BkctlCommand, help=help_text, context_settings=settings)(
        flattened(function)
    )
    command = typer.main.get_command(alone)
    if name in WATCHED:
        from bkctl.commands.runtime.command_reporting import with_watch_options

        command = with_watch_options(command, _typer())
    return with_log_options(command, _typer())


def _typer(**settings: Any) -> typer.Typer:
    return typer.Typer(
        add_completion=False,
        # Plain help: it starts faster, and brackets and backslashes in it mean themselves.
        rich_markup_mode=None,
        pretty_exceptions_enable=False,
        **settings,
    )


app = _typer(
    name="bkctl",
    cls=BkctlGroup,
    help=HELP,
    no_args_is_help=True,
    context_settings={"help_option_names": ["--help", "-h"]},
)


@app.callback()
def program(
    config: Annotated[
        Path | None,
        typer.Option(
            "--config", metavar="FILE", envvar="BKCTL_CONFIG", help="A file of options, in TOML."
        ),
    ] = None,
    version: Annotated[
        bool,
        typer.Option(
            "--version", callback=_show_version, is_eager=True, help="Print the version and exit."
        ),
    ] = False,
) -> None:
    """What stands before the command; `--config` is read by the command's own."""
