"""Define the command line: the list of commands, their shared behavior and error handling.

Results go to stdout, and everything else to stderr. An error's class in `bkctl.errors` determines
the exit code. A usage error, corrupt input, an interrupt or a closed pipe never causes a traceback;
only a bug in bkctl does.
"""

from __future__ import annotations

import contextlib
import errno
import importlib
import os
import re
import sys
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, NoReturn

import typer
from typer.core import TyperCommand, TyperGroup

from bkctl import __version__, build_commit
from bkctl.commands.framework.br_habits import with_br_hint
from bkctl.commands.framework.config_file import (
    REMOVED_OPTIONS,
    ignoring_settings,
    is_ignored,
    refuse_removed_variable,
    value_origin,
    warn_about_misspelled_variables,
    warn_about_readable_secrets,
)
from bkctl.commands.framework.declare import explain_point
from bkctl.commands.framework.help import (
    argument_metavar,
    write_help,
    write_manual_location,
    write_paragraphs,
)
from bkctl.commands.framework.key_files import check_key_files
from bkctl.commands.framework.option_groups import flattened, side_options
from bkctl.commands.framework.repeated_options import check_repeated_options, values_of
from bkctl.commands.framework.unused_options import warn_of_dependent_options
from bkctl.commands.options.source.store_choice import overridden_options
from bkctl.commands.parsing.scalars import enable_fast_parsing
from bkctl.commands.runtime.advice import naming_commands
from bkctl.commands.runtime.exit_codes import UNWINDING, exit_code_of
from bkctl.commands.runtime.remedies import PARAMS, with_remedy
from bkctl.commands.runtime.store_groups import advising_groups
from bkctl.commands.runtime.verdict import ending_as_admitted
from bkctl.errors import BkctlError, MissingInputError, UsageError
from bkctl.process import interrupts, phases
from bkctl.process.bugs import WorkerBugError
from bkctl.process.files.access import private_files
from bkctl.process.host import streams
from bkctl.process.host.surroundings import working_directory
from bkctl.process.shortage import describe_failure, shortage_from_error
from bkctl.process.watchdog import WATCHDOG
from bkctl.ui.terminal import log, quiet, redaction, secrets
from bkctl.ui.terminal import table_names as naming
from bkctl.user_data import private

if TYPE_CHECKING:
    from bkctl.commands.runtime.backup_reporting import OutcomeReporter

_WORDS, _EARLY = "bkctl.words", "bkctl.early_reporter"

HELP = """Take consistent, verifiable backups of TiKV stores directly from their RocksDB
directories, and restore them.

\b
Example:
  # Nightly backup of the TiUP cluster prod, with a full backup every 7 days
  bkctl backup --topology prod --storage /backups \\
      --incremental --full-every 7d
  # Find out how to save the data of a cluster that no longer starts
  bkctl doctor --db '/mnt/tikv*'
  # Restore the latest backup into an empty cluster
  bkctl restore latest --storage /backups --pd 10.0.0.1:2379
  # Restore one table into a running TiDB, under a new name
  bkctl restore latest --storage /backups --pd 10.0.0.1:2379 \\
      --tidb 10.0.0.1:4000 --filter shop.orders \\
      --rename shop.orders=shop.orders_old
  # Export the tables of the latest backup, without a cluster
  bkctl export --storage /backups --to /exports/shop --format csv

Options can also be set in a configuration file (--config, otherwise ./bkctl.toml, otherwise
~/.config/bkctl/config.toml) or in environment variables: BKCTL_REGION_MAP sets --region-map. The
command line overrides environment variables, which override the file.

\b
Exit codes: 0 success; 1 failure; 2 invalid option or unreadable input, nothing
was started; 3 some key ranges failed; 4 some key ranges failed, all because of
transaction locks; 5 a backup is corrupt, or doctor found damage; 6 another run
holds the repository lock or writes the same export; 7 finished, but some
Regions had no Raft quorum; 8 finished, but some keys, rows or tables are
missing, uncertain or left alone, and are listed; 9 status found no recent backup;
129/130/143 interrupted.
"""


COMMANDS = {
    "backup": "Take a full or incremental backup of TiKV stores.",
    "bench": "Measure the speed of backup and restore on this machine.",
    "changes": "List the transactions and row changes of a time range.",
    "completion": "Print a tab completion script for bash, zsh or fish.",
    "copy": "Copy backups and their base backups to another repository.",
    "delete": "Delete the named backups, complete or unfinished.",
    "doctor": "Find damage in stores, and print the best rescue command.",
    "export": "Export tables from a backup or stores to Parquet, CSV or SQL.",
    "get": "Read one key from a backup without restoring it.",
    "list": "List the backups in a repository, grouped by backup chain.",
    "merge": "Merge a full backup and its incremental backups into one.",
    "pin": "Protect backups and their base backups from prune and delete.",
    "prune": "Remove old backups according to the --keep-* retention rules.",
    "ranges": "Show the key ranges that a backup would read (a dry run).",
    "regions": "Show the Regions of TiKV stores, or check a Region map file.",
    "restore": "Restore a backup into a cluster or a RocksDB directory.",
    "scan": "Read a key range from a backup without restoring it.",
    "seal": "Publish a backup taken per store with bkctl backup --part.",
    "show": "Show the time range, statistics and files of one backup.",
    "status": "Show whether the backups can be restored, and to which times.",
    "tag": "Add or remove backup tags, which prune --keep-tag uses.",
    "tso": "Convert between TSO timestamps and calendar times.",
    "undo": "Revert a transaction through SQL, and keep later writes.",
    "unpin": "Unpin backups, so that prune and delete can remove them.",
    "verify": "Check backups for corruption, or compare them with a store.",
}
_TASKS = {
    "Back up and restore": "backup ranges restore status",
    "Check and rescue": "verify doctor regions",
    "Get data back": "changes undo export get scan",
    "Manage backups": "list show prune delete pin unpin tag copy merge seal",
    "Other commands": "tso bench completion",
}
"""The sections of the help, and their commands."""
_MODULES = {
    "backup": "bkctl.commands.backup.command",
    "bench": "bkctl.commands.bench",
    "changes": "bkctl.commands.history.changes",
    "completion": "bkctl.commands.query.completion",
    "copy": "bkctl.commands.repo.copy",
    "delete": "bkctl.commands.repo.delete",
    "doctor": "bkctl.commands.doctor.command",
    "export": "bkctl.commands.export.command",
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
    "status": "bkctl.commands.query.status",
    "tag": "bkctl.commands.repo.tag",
    "tso": "bkctl.commands.query.tso",
    "undo": "bkctl.commands.history.undo",
    "unpin": "bkctl.commands.repo.unpin",
    "verify": "bkctl.commands.verify.command",
}
"""The module that implements each command. `COMMANDS` has the first line of its help."""

WATCHED = frozenset({"copy", "doctor", "export", "merge", "prune", "restore", "status", "verify"})
"""The commands that get hooks and metrics from `bkctl.commands.runtime.command_reporting`."""
# Typer quotes the words that it cannot place, which can be filter rules without their option.
_EXTRA_ARGUMENTS = re.compile(r"(?s)^(Got unexpected extra argument\S* )(.*)")
_KEY_OPTIONS = (
    *("--crypter.key", "--crypter.key-file"),
    *("--log.crypter.key", "--log.crypter.key-file", "--log.master-key"),
)
_SCHEDULED = WATCHED - {"doctor", "restore"} | {"backup", "seal"}
"""The commands that fail if they stall. TiDB and PD can keep a restore waiting for hours."""


class BkctlGroup(TyperGroup):
    """The top-level `bkctl` command, which runs a subcommand.

    It turns the subcommand's errors into one line on stderr and an exit code.

    Subcommands are imported on demand, because importing all of them takes longer than many
    commands take to run.
    """

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Parse the arguments that precede the command name."""
        if not args:
            return super().parse_args(ctx, args)  # prints the help
        if args[0] == "__complete":
            self._complete(ctx, args[1:])
        secrets.forget()
        secrets.remember([*args, *(v for k, v in os.environ.items() if k.startswith("BKCTL_"))])
        if args[0] == "help":
            args = [*args[1:], "--help"]
        ctx.meta[_WORDS] = tuple(args)
        ctx.meta["bkctl.json"] = _asks_for_json(args)  # also applies if the command is unknown
        try:
            return super().parse_args(ctx, args)
        except streams.OutputError:  # from --help or --version
            with error_boundary():
                raise
        except typer.TyperException as e:
            self._explain_misplaced(ctx, args, e)
            _exit_with_usage_error(e, ctx.meta[_WORDS], is_json=ctx.meta["bkctl.json"])

    def _explain_misplaced(self, ctx: Any, args: list[str], error: Any) -> None:
        """Reword a usage error about a subcommand's option that was written before the subcommand.

        The new message shows the correct order. Other errors are left unchanged.
        """
        option = getattr(error, "option_name", None)
        name = next((arg for arg in args if arg in COMMANDS), None)
        if name and any(option in known.opts for known in self.get_command(ctx, name).params):
            error.message = f"{option} is an option of {name}; write bkctl {name} {option}"
            error.possibilities = None

    def get_params(self, ctx: Any) -> list[Any]:
        """Return the options that precede the command name, such as --config.

        They are set up to parse simple values without pydantic, which is slow to import.
        """
        return list(map(enable_fast_parsing, super().get_params(ctx)))

    def _complete(self, ctx: Any, arguments: list[str]) -> None:
        """Print the tab completion candidates for a shell, and exit."""
        from bkctl.commands.query.completion_candidates import answer

        typer.echo(answer(ctx, self, arguments), nl=False)
        ctx.exit()

    def purposes(self) -> Iterable[tuple[str, str]]:
        """Return the name and one-line summary of each command."""
        return COMMANDS.items()

    def list_commands(self, ctx: Any) -> list[str]:
        """Return the names of all commands."""
        return list(COMMANDS)

    def format_help(self, ctx: Any, formatter: Any) -> None:
        """Write the program's help, with the commands grouped by task; import none of them."""
        purpose, _, details = HELP.partition("\n\n")
        self.format_usage(ctx, formatter)
        write_paragraphs(formatter, purpose)
        width = max(map(len, COMMANDS))
        for task, names in _TASKS.items():
            with formatter.section(task):
                formatter.write_dl([(name.ljust(width), COMMANDS[name]) for name in names.split()])
        with formatter.section("Options"):
            formatter.write_dl([each.get_help_record(ctx) for each in self.get_params(ctx)])
        write_paragraphs(formatter, details)
        write_manual_location(formatter)

    def get_command(self, ctx: Any, cmd_name: str) -> Any:
        """Load and return the named command, or None if the name is unknown.

        For an unknown name, all commands are loaded so that Typer can suggest a similar one.
        """
        for name in (cmd_name,) if cmd_name in COMMANDS else COMMANDS:
            if name not in self.commands:
                self.commands[name] = _command(name)
        return super().get_command(ctx, cmd_name)

    def invoke(self, ctx: Any) -> Any:
        """Reset the process-wide output settings and run the selected command."""
        _open_missing_streams()
        log.use(log.LogFormat.JSON if ctx.meta["bkctl.json"] else log.LogFormat.TEXT)
        log.set_log_file(None)
        log.redact_file(False)
        log.forget_warnings()
        quiet.end(went_well=True)
        naming.use(None)
        redaction.use(False)

        def describe(error: BkctlError) -> list[str]:
            message, *steps = with_remedy(error, ctx.invoked_subcommand, ctx.meta.get(PARAMS, {}))
            if error.advice or not isinstance(error, UsageError):
                return [message, *steps]
            missing = error.name if isinstance(error, MissingInputError) else ""
            return [with_br_hint(message, ctx.meta[_WORDS], missing=missing), *steps]

        with private_files(), error_boundary(describe, ctx.meta[_WORDS]), _reporting_refusal(ctx):
            return super().invoke(ctx)


class BkctlCommand(TyperCommand):
    """A bkctl subcommand, with bkctl's own help layout and error reporting.

    If an invalid option value came from the configuration file or an environment variable, the
    error names that source.
    """

    def get_params(self, ctx: Any) -> list[Any]:
        """Return the subcommand's options and arguments.

        They are set up to parse simple values without pydantic, which is slow to import.
        """
        return list(map(enable_fast_parsing, super().get_params(ctx)))

    def collect_usage_pieces(self, ctx: Any) -> list[str]:
        """Return the words that follow the command name in the usage line."""
        arguments = (each for each in self.params if each.param_type_name == "argument")
        return ["[OPTIONS]", *map(argument_metavar, arguments)]

    def format_help(self, ctx: Any, formatter: Any) -> None:
        """Write the text of --help or --help-all."""
        write_help(self, ctx, formatter)

    def invoke(self, ctx: Any) -> Any:
        """Run the subcommand.

        The commands in `WATCHED` also write the metrics file and run the user's --on-success or
        --on-failure hook when they end.
        """
        ctx.meta[PARAMS] = ctx.params | dict.fromkeys(overridden_options(ctx) & ctx.params.keys())
        secrets.forget(
            str(ctx.params.get(each.name))
            for each in self.params
            if each.metavar in ("KEY", "[KEY]") or "--name" in each.opts
        )
        warn_about_misspelled_variables(self)
        warn_about_readable_secrets(ctx)
        try:
            if self.name not in WATCHED:
                return self._check_and_invoke(ctx)
            from bkctl.commands.runtime.command_reporting import reporting_outcome

            with reporting_outcome(ctx):
                return self._check_and_invoke(ctx)
        except BaseException as e:
            quiet.end(went_well=exit_code_of(e) == 0)
            raise
        finally:
            quiet.end(went_well=True)

    def _check_and_invoke(self, ctx: Any) -> Any:
        refuse_removed_variable(self)
        check_repeated_options(self, ctx.meta["bkctl.args"])
        warn_of_dependent_options(ctx)
        check_key_files(self.name or "", ctx.params)
        if (at := ctx.params.get("at")) is not None:
            explain_point("--at", at)
            ctx.params["at"] = int(at)  # msgspec does not encode subclasses of int
        with naming_commands(ctx), advising_groups(ctx), ending_as_admitted():
            if ctx.params.get("progress") == "none":
                return super().invoke(ctx)
            with phases.reporting(partial(log.info, "phase"), phases.PERIOD_SECONDS):
                return super().invoke(ctx)

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Parse the arguments that follow the command name."""
        if _asks_for_json(args):  # errors in the options must be JSON, too
            log.use(log.LogFormat.JSON)
        # --redact is eager, but an error in another option may be reported before it is parsed.
        redaction.use("--redact" in args or bool(os.environ.get("BKCTL_REDACT")))
        WATCHDOG.limits_stalls = self.name in _SCHEDULED
        early = partial(_early_reporter, ctx, self, list(args))
        WATCHDOG.report = lambda error: early().report_abandoned(error)
        ctx.meta[_EARLY] = early, WATCHDOG.report
        log_file = _peek_option(args, "--log-file", "BKCTL_LOG_FILE")
        bare_options = getattr(sys.modules[_MODULES[self.name or ""]], "BARE_OPTIONS", {})
        args = _with_implied_values(args, bare_options)
        ctx.meta["bkctl.args"] = tuple(args)
        try:
            with ignoring_settings(ctx, self, values_of("--ignore-setting", args)):
                return super().parse_args(ctx, args)
        except typer.BadParameter as e:
            name = e.param.name if e.param is not None else None
            if name and e.message and (origin := value_origin(ctx, name)):
                e.message = f"{e.message} ({origin})"
            raise
        except typer.TyperException:
            # No option callback has run yet, so the log file is not open.
            if log_file:
                log.set_log_file(Path(log_file))
            raise
        finally:
            log.redact_file(_has_key(ctx, list(ctx.meta["bkctl.args"])))


def _has_key(ctx: Any, args: list[str]) -> bool:
    """Return whether a command was given an encryption key, even if its options are invalid."""
    return any(
        _peek_option(args, option, f"BKCTL_{name.upper()}") or (ctx.default_map or {}).get(name)
        for option in _KEY_OPTIONS
        for name in [option[2:].replace(".", "_").replace("-", "_")]
    )


@contextlib.contextmanager
def _reporting_refusal(ctx: Any) -> Iterator[None]:
    """Run the hook and write the metrics of a command that fails before it can do that itself.

    After an unknown option or one without a value, the other words may be misread.
    """
    try:
        yield
    except (BkctlError, OSError, typer.TyperException) as e:
        early, report = ctx.meta.get(_EARLY, (None, None))
        if report is WATCHDOG.report and not hasattr(e, "option_name"):
            is_parsing = isinstance(e, typer.TyperException)
            early().report_refusal(UsageError(_usage_message(e)) if is_parsing else e)
        raise


def _early_reporter(ctx: Any, command: TyperCommand, args: list[str]) -> OutcomeReporter:
    """Return the reporter for a command whose options may not all have been evaluated."""
    from bkctl.commands.options.reporting.hooks import Hooks
    from bkctl.commands.runtime.command_reporting import early_reporter

    def setting(name: str) -> str:
        is_dry = "--dry-run" in args or ctx.params.get("dry_run")
        if is_dry or all(each.name != name for each in command.params):
            return ""
        variable = "" if is_ignored(ctx, name) else f"BKCTL_{name.upper()}"
        typed = _peek_option(args, f"--{name.replace('_', '-')}", variable)
        return typed or str((ctx.default_map or {}).get(name) or "")

    path = setting("metrics_file")
    hooks = Hooks(on_failure=setting("on_failure"), metrics_file=Path(path) if path else None)
    return early_reporter(command.name or "", hooks)


def _with_implied_values(args: list[str], implied: Mapping[str, str]) -> list[str]:
    """Return `args`, with a default value added to each option that was typed without a value.

    Only the options in `implied` are changed, which maps each option to that default.
    """
    return [
        f"{arg}={implied[arg]}" if arg in implied and following.startswith("--") else arg
        for arg, following in zip(args, [*args[1:], "--"], strict=False)
    ]


def _asks_for_json(args: list[str]) -> bool:
    """Return whether the unparsed arguments or the environment select JSON log lines.

    The configuration file has not been read at this point.
    """
    return _peek_option(args, "--log-format", "BKCTL_LOG_FORMAT") == log.LogFormat.JSON.value


def _peek_option(args: list[str], option: str, variable: str) -> str:
    """Return an option's value from unparsed arguments, or else from its environment variable.

    Return an empty string if neither sets it.
    """
    return [os.environ.get(variable, ""), *values_of(option, args)][-1]


@contextlib.contextmanager
def error_boundary(
    describe: Callable[[BkctlError], list[str]] = lambda error: [str(error)],
    words: Sequence[str] = (),
) -> Iterator[None]:
    """Report an expected error in the block as one line on stderr, and exit with its exit code.

    Expected errors are BkctlError, usage errors, OSError, interrupts and exhausted memory or
    threads. They are converted to `typer.Exit`; a closed pipe exits without a message. Any other
    exception is a bug, and propagates; for one in a worker, that worker's traceback is logged.
    `describe` returns a BkctlError's message and advised commands. `words` are the command line.
    """
    try:
        with _signals_unwind():
            try:
                yield
            finally:
                WATCHDOG.stand_back()
                sys.stdout.flush()
            interrupts.settle()
            if (unwritten := streams.error_of(sys.stdout)) is not None:
                raise unwritten
    except BkctlError as e:
        message, *steps = describe(e)
        _log_error(e, message if e.kind == "other" else f"{e.kind}: {message}", e.kind, steps)
        raise typer.Exit(exit_code_of(e)) from None
    except BrokenPipeError as e:
        if e is not streams.error_of(sys.stdout):
            _log_error(e, "the connection to another process broke; run the command again")
        raise typer.Exit(1) from None
    except OSError as e:
        message = describe_failure(e)
        if isinstance(e, streams.OutputError):
            message = f"cannot write the output: {e.strerror or e}"
        elif not e.filename and e.errno == errno.ENOENT and working_directory() is None:
            message = "the working directory no longer exists; change to another directory"
        _log_error(e, message)
        raise typer.Exit(1) from None
    except KeyboardInterrupt as e:
        _log_error(e, "interrupted")
        raise typer.Exit(exit_code_of(e)) from None
    except typer.TyperException as e:
        _exit_with_usage_error(e, words, is_json=log.is_json())
    except WorkerBugError as e:
        _log_bug(e)
        raise typer.Exit(1) from None
    except Exception as e:
        if (shortage := shortage_from_error(e)) is None:
            raise
        _log_error(e, describe_failure(shortage))
        raise typer.Exit(1) from None


def _usage_message(error: Any) -> str:
    return _EXTRA_ARGUMENTS.sub(lambda found: found[1] + private(found[2]), error.format_message())


def _exit_with_usage_error(error: Any, words: Sequence[str], *, is_json: bool) -> NoReturn:
    """Log a command-line usage error as one line, and exit with its exit code."""
    near, error.possibilities = getattr(error, "possibilities", None), None
    plain = _usage_message(error)
    option = getattr(error, "option_name", "")
    message = with_br_hint(plain, words, option)
    if advice := REMOVED_OPTIONS.get(option.removeprefix("--")):
        message = f"{option} is not an option any more; {advice.format(dashes='--')}"
    elif message == plain and near:
        message += f". Did you mean {near[0]}?"
    if is_json:
        log.use(log.LogFormat.JSON)
    elif message == plain and message.startswith(("No such", "Missing")):
        command = error.ctx.command_path if error.ctx else "bkctl"
        message = f"{message.rstrip('.')}; see {command} --help"
    log.error("error", message, kind="other", exit_code=error.exit_code)
    raise typer.Exit(error.exit_code) from None


def _open_missing_streams() -> None:
    """Replace a closed stdout or stderr (`>&-`), which Python sets to None, with /dev/null."""
    sys.stdout = sys.stdout or open(os.devnull, "w")  # noqa: SIM115 - open to the end
    sys.stderr = sys.stderr or open(os.devnull, "w")  # noqa: SIM115


def _log_error(
    error: BaseException, message: str, kind: str = "other", steps: Sequence[str] = ()
) -> None:
    advice = {"advice": steps} if steps else {}
    log.error("error", message, kind=kind, exit_code=exit_code_of(error), **advice)
    for step in () if log.is_json() else steps:
        log.error("error", step)


def _log_bug(bug: WorkerBugError) -> None:
    for line in bug.traceback.splitlines():
        log.error("traceback", line if line.startswith(" ") else private(line))
    _log_error(bug, f"{bug}; report it with this message and the traceback above")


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
    """Import a command's module and build a Typer command from the function of the same name."""
    from bkctl.commands.options.reporting.logging import Log

    module = importlib.import_module(_MODULES[name])
    function = getattr(module, name if name != "list" else "list_")
    single_app = _typer()
    settings = getattr(module, "CONTEXT", None)
    help_text = f"{COMMANDS[name]}\n\n{module.HELP}"
    single_app.command(name, cls=BkctlCommand, help=help_text, context_settings=settings)(
        flattened(function)
    )
    command = typer.main.get_command(single_app)
    if name in WATCHED:
        from bkctl.commands.runtime.command_reporting import hook_options

        command.params += hook_options()
    command.params += side_options(Log)
    return command


def _typer(**settings: Any) -> typer.Typer:
    return typer.Typer(
        add_completion=False,
        # Plain help starts faster, and does not treat brackets and backslashes as markup.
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
            "--config",
            metavar="FILE",
            envvar="BKCTL_CONFIG",
            help="Read options from this TOML configuration file.",
        ),
    ] = None,
    version: Annotated[
        bool,
        typer.Option(
            "--version", callback=_show_version, is_eager=True, help="Print the version and exit."
        ),
    ] = False,
) -> None:
    """Declare the options that precede the command name: --config and --version.

    The body is empty, because each subcommand loads the configuration file itself.
    """
