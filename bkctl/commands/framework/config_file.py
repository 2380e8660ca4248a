"""Read default values for options from a TOML configuration file.

The file applies to options that neither the command line nor a `BKCTL_…` environment variable sets.

    storage = "local:///backups"    applies to every command with this option; - and _ are equal
    [backup]                        applies to one command, and overrides top-level settings
    jobs = 4

bkctl uses the first of --config, ./bkctl.toml and ~/.config/bkctl/config.toml. An unknown key is an
error, because a silently ignored typo would leave an option unset.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Iterable, Iterator
from datetime import datetime
from difflib import get_close_matches
from itertools import chain
from pathlib import Path
from typing import Any

import typer

from bkctl.codec.text import toml_text
from bkctl.codec.text.saved_text import decode_text
from bkctl.commands.parsing.paths import expand_path
from bkctl.errors import UsageError
from bkctl.process.files.ownership import UntrustedError, check_found, is_world_readable
from bkctl.process.files.small import read_small
from bkctl.process.shortage import os_error_reason
from bkctl.ui.terminal import log, secrets

LOCAL_FILE = Path("bkctl.toml")
USER_FILE = Path("bkctl") / "config.toml"
_MAX_BYTES = 64 << 10
_MAX_DOTS = 64
_PREFIX = "BKCTL_"
_MAX_NUMBER = 1 << 64
# Matches quoted strings (even without a closing quote) and comments.
_QUOTED = re.compile(r'"(?:[^"\\\n]|\\.)*"?|\'[^\'\n]*\'?|#.*')
_NOT_IN_FILES = {"config", "help", "help-all", "ignore-setting"}
_IGNORED = "bkctl.ignored_settings"
_HAS_SECRET = "bkctl.config_has_secret"
_IN_SECTION = "bkctl.section_settings"
UNUSABLE = "bkctl.unusable_settings"
"""The key in a context's `meta` for the names of the settings that `skip_unusable` has skipped."""
_EMERGENCY_COMMANDS = frozenset(
    {"changes", "doctor", "export", "get", "list", "regions", "restore", "scan", "show", "undo"}
)
# These paths are on this machine, also with --topology.
_LOCAL_PATHS = frozenset(
    {"ca", "cert", "html", "key", "log_file", "metrics_file", "to"}
    | {"crypter_key_file", "log_crypter_key_file", "log_master_key"}
)
_SET_TWICE = (
    "set each option once, with a list for several values, as in crypter.key-file = "
    '["new.key", "old.key"]. Beside log = …, quote a longer name, as in "log.crypter.key-file" = …'
)
_HOOKS = {"on_success", "on_failure"}
# This environment variable is set for hooks, and so for any bkctl that a hook starts.
_HOOK_VARIABLE = "BKCTL_EXIT_CODE"
_REMOVED_VARIABLE = "BKCTL_WAIT_LOCK"
REMOVED_OPTIONS = {
    "wait-lock": "use {dashes}wait-others",
    "disable-ttl": "omit it, because TTL is now turned off by default",
}
"""What to do about removed options. The most similar names mean something else."""


def load_config(ctx: typer.Context, config: Path | None) -> Path | None:
    """Load the configuration file into the command's option defaults, and return its path.

    This is the callback of the command's `--config`, which overrides a `--config` before the
    command name. Raise UsageError, naming the file and the key, if the file is unreadable or
    invalid.
    """
    if ctx.resilient_parsing:
        return config
    named = config or _top_level_config(ctx)
    path = named or _default_file()
    if path is not None:
        found = _defaults(ctx, path, _read(path) if named else _read_found(path))
        ignored = ctx.meta.get(_IGNORED, ())
        secrets.remember(map(str, found.values()))
        ctx.meta[_HAS_SECRET] = any(
            name.endswith("crypter_key") or secrets.is_in_url(str(value))
            for name, value in found.items()
        )
        ctx.default_map = {name: value for name, value in found.items() if name not in ignored}
        ctx.meta["bkctl.config"] = path
    return path


@contextlib.contextmanager
def ignoring_settings(ctx: Any, command: Any, names: Iterable[str]) -> Iterator[None]:
    """Ignore the configured values of the options `names` while `command` is parsed.

    This covers the configuration file and the environment. Each of `names` is a comma-separated
    list of options. Raise UsageError for an unknown option.
    """
    known, ignored = _options(command), []
    for name in (
        each.strip().lstrip("-").replace("_", "-") for n in names for each in n.split(",")
    ):
        if name and name not in known:
            raise UsageError(f"--ignore-setting: {name} is not an option{_hint(name, known)}")
        ignored += [known[name]] if name else []
    ctx.meta[_IGNORED] = {each.name for each in ignored}
    variables = {each.envvar for each in ignored} & os.environ.keys()
    hidden = {name: os.environ.pop(name) for name in variables}
    try:
        yield
    finally:
        os.environ.update(hidden)


def is_ignored(ctx: Any, name: str) -> bool:
    """Return whether --ignore-setting names the option `name`."""
    return name in ctx.meta.get(_IGNORED, ())


def settings_for(ctx: typer.Context, command: str) -> list[str]:
    """Return the options of `command` that the configuration file or the environment sets."""
    group: Any = ctx.find_root().command
    other = typer.Context(group.get_command(ctx.parent, command), ctx.parent, info_name=command)
    path = ctx.meta.get("bkctl.config")
    in_file = {} if path is None else _defaults(other, path, _read(path))
    return [
        name
        for name, option in _options(other.command).items()
        if in_file.get(option.name)
        or (option.envvar and os.environ.get(option.envvar))
        # For an option with three states, false is not the default.
        or (option.name in in_file and option.secondary_opts)
    ]


def warn_about_misspelled_variables(command: Any) -> None:
    """Warn about `BKCTL_…` environment variables that look like misspelled option names."""
    known = {each.envvar for each in command.params if each.envvar}
    for name in os.environ:
        if name.startswith(_PREFIX) and name not in known and name != _REMOVED_VARIABLE:
            near = get_close_matches(
                name[len(_PREFIX) :], [each[len(_PREFIX) :] for each in known], 1, 0.85
            )
            if near:
                log.warning(
                    "variable",
                    (
                        f"environment variable {name} is not an option and is ignored; did you "
                        f"mean {_PREFIX}{near[0]}?"
                    ),
                )


def refuse_removed_variable(command: Any) -> None:
    """Raise UsageError if a removed variable is set, without which `command` would not wait."""
    if os.environ.get(_REMOVED_VARIABLE) and "wait-others" in _options(command):
        raise UsageError(
            f"the environment variable {_REMOVED_VARIABLE} has been removed; rename it to "
            "BKCTL_WAIT_OTHERS"
        )


def warn_about_readable_secrets(ctx: Any) -> None:
    """Warn about a configuration file with a secret, or a password file, that all can read."""
    config = ctx.meta["bkctl.config"] if ctx.meta.get(_HAS_SECRET) else None
    for path in (config, ctx.params.get("tidb_password_file")):
        if path and is_world_readable(path):
            log.warning(
                "key_file",
                f"{path} contains a key or a password, and other users may read the file; restrict "
                "it with chmod o=",
            )


def setting_in_file(command: str, name: str, config: Path | None) -> str | None:
    """Read the value of option `name` for `command` from the configuration file.

    `config` is the file's path, or None for the default file. Return None if the option is not set
    to a string. Raise UsageError if the file cannot be read.
    """
    path = config or _default_file()
    document = {} if path is None else _read(path) if config else _read_found(path)
    own = document.get(command)
    found = own.get(name) if isinstance(own, dict) else None
    found = document.get(name) if found is None else found
    return found if isinstance(found, str) else None


def is_typed(ctx: Any, name: str) -> bool:
    """Return whether the option `name` is on the command line."""
    source = ctx.get_parameter_source(name)
    return source is not None and source.name == "COMMANDLINE"


def typed_config(ctx: typer.Context) -> Path | None:
    """Return the configuration file if --config is on the command line, and otherwise None.

    A command that bkctl recommends must not pass an automatically found file as --config, because
    bkctl trusts an explicitly named file more.
    """
    is_named = any(is_typed(each, "config") for each in (ctx, ctx.parent) if each)
    return Path(ctx.meta["bkctl.config"]) if is_named else None


def value_origin(ctx: Any, name: str) -> str:
    """Describe where the value of option `name` came from, for use in an error message.

    Return "from FILE" for the configuration file and "from VARIABLE" for an environment variable.
    Return an empty string for a command-line or default value.
    """
    source = ctx.get_parameter_source(name)
    if source is not None and source.name == "DEFAULT_MAP":
        return f"from {ctx.meta['bkctl.config']}"
    if source is not None and source.name == "ENVIRONMENT":
        parameter = next(known for known in ctx.command.params if known.name == name)
        return f"from {parameter.envvar}"
    return ""


def skip_unusable(ctx: Any, name: str, error: UsageError) -> None:
    """Warn that the command continues without the unusable option `name`, or raise `error`.

    Only a setting that all commands share is skipped, and only in commands meant for emergencies.

    A setting that all commands share is usually meant for the scheduled jobs. It must not stop a
    command that a person runs in an emergency, perhaps as another user or on a damaged machine.
    """
    origin = value_origin(ctx, name)
    is_own = (ctx.info_name, name) in ctx.meta.get(_IN_SECTION, ())
    if not origin or is_own or ctx.info_name not in _EMERGENCY_COMMANDS:
        raise error
    setting = name.replace("_", "-")
    ctx.meta.setdefault(UNUSABLE, set()).add(setting)
    log.warning("setting_skipped", f"continuing without the setting {setting} {origin}: {error}")


def _top_level_config(ctx: typer.Context) -> Path | None:
    given = ctx.parent.params.get("config") if ctx.parent else None
    return given if isinstance(given, Path) else None


def _default_file() -> Path | None:
    home = os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config")
    # Unlike Path.exists, this skips a directory that the user may not enter.
    return next(filter(os.path.exists, (LOCAL_FILE, Path(home) / USER_FILE)), None)


def _read_found(path: Path) -> dict[str, Any]:
    """Read a file that the user has not named, unless another user can have written it."""
    try:
        before = check_found(path)
        document = _read(path)
        after = check_found(path)  # The directory's owner can exchange files, which changes ctime.
        if (before.st_ino, before.st_ctime_ns) != (after.st_ino, after.st_ctime_ns):
            raise UntrustedError(path, "it changed while it was read")
    except OSError as e:
        raise UsageError(
            f"cannot use the configuration file {path}: {os_error_reason(e)}. To trust it, specify "
            f"--config {path}; to run without it, --config {os.devnull}"
        ) from None
    return document


def _read(path: Path) -> dict[str, Any]:
    try:
        text = decode_text(read_small(path, _MAX_BYTES))
        _check_depth(path, text)
        document: dict[str, Any] = toml_text.loads(text)
    except OSError as e:
        raise UsageError(f"cannot read {path}: {os_error_reason(e)}; check --config") from None
    except UnicodeDecodeError:
        raise UsageError(
            f"{path}: the configuration file is not UTF-8, which TOML requires; save it as UTF-8"
        ) from None
    except ValueError as e:
        is_repeated = str(e).startswith("Cannot overwrite a value")
        remedy = _SET_TWICE if is_repeated else "correct the file, or specify another with --config"
        raise UsageError(
            f"{path}: the configuration file is not valid TOML: {e}; {remedy}"
        ) from None
    except RecursionError:
        raise UsageError(
            f"{path}: the configuration file is nested too deeply; option values must be strings "
            "or numbers"
        ) from None
    return document


def _check_depth(path: Path, text: str) -> None:
    """Raise UsageError if the TOML configuration has a key with too many dots (a.b.c…).

    Parsing such a key would take a quadratic amount of memory.
    """
    for number, line in enumerate(text.splitlines(), 1):
        if line.count(".") > _MAX_DOTS and _QUOTED.sub("", line).count(".") > _MAX_DOTS:
            raise UsageError(
                f"{path}: invalid configuration file: line {number} has a dotted key with more "
                f"than {_MAX_DOTS} parts; correct that line"
            )


def _defaults(ctx: typer.Context, path: Path, document: dict[str, Any]) -> dict[str, Any]:
    """Validate the entire configuration file, and return its values for the current command.

    `document` is the parsed TOML of the file at `path`.
    """
    group: Any = ctx.parent.command if ctx.parent else None
    names = group.list_commands(ctx.parent) if group is not None else []
    here = _options(ctx.command)
    own = {option.name for option in here.values()}

    def options_of(name: str) -> dict[str, Any]:
        return _options(group.get_command(ctx.parent, name))

    for_all: dict[str, Any] = {}
    for_one: dict[str, Any] = {}
    for key, value in document.items():
        if isinstance(value, dict) and key in names:
            known = options_of(key)
            for inner, setting in _flat(value, known).items():
                option = _find(path, f"{key}.{inner}", inner, known)
                checked = _checked(path, f"{key}.{inner}", option, setting)
                if key == ctx.info_name:
                    for_one[option.name] = checked
            continue
        # An option may be repeatable in only some commands, so try the current command first.
        known = _options_for_key(key, value, chain([here], map(options_of, names)))
        for name, setting in _flat({key: value}, known).items():
            if isinstance(setting, dict):
                raise UsageError(
                    f"{path}: section [{key}] is not named after a bkctl command{_hint(key, names)}"
                )
            option = _find(path, name, name, known)
            checked = _checked(path, name, option, setting)
            if option.name in own:
                for_all[option.name] = checked
    if ctx.info_name != "backup":
        # Top-level hooks apply only to backup. Other commands set hooks in their own section.
        for_all = {name: value for name, value in for_all.items() if name not in _HOOKS}
    if ctx.info_name == "export" and for_all.get("compression") == "lz4":
        del for_all["compression"]  # Only SST files have this compression.
    ctx.meta.setdefault(_IN_SECTION, set()).update((ctx.info_name, name) for name in for_one)
    found = for_all | for_one
    for name in _LOCAL_PATHS & found.keys():
        value = found[name]
        found[name] = list(map(_expanded, value)) if isinstance(value, list) else _expanded(value)
    if _HOOK_VARIABLE in os.environ:  # bkctl was started by a hook: avoid endless recursion
        found = {name: value for name, value in found.items() if name not in _HOOKS}
    return found


def _expanded(path: str) -> str:
    return expand_path(path) if path.startswith(("~", "$")) and not os.path.exists(path) else path


def _options_for_key(key: str, value: object, commands: Iterable[dict[str, Any]]) -> dict[str, Any]:
    """Return the options against which to validate a top-level `key` of the configuration file.

    Such a key is valid if any bkctl command has an option of that name. `commands` yields one
    dictionary of options per command. Return the first dictionary that has the option. If none has
    it, return all of them merged, so that the error message can suggest a similar name.

    Loading a command is slow, so `commands` is read only as far as needed.
    """
    everywhere: dict[str, Any] = {}
    for known in commands:
        if key in _groups(known) if isinstance(value, dict) else key.replace("_", "-") in known:
            return known
        everywhere |= known
    return everywhere


def _groups(known: dict[str, Any]) -> set[str]:
    """Return the prefixes of dotted option names, such as `log` and `log.crypter`."""
    return {name[: dot.start()] for name in known for dot in re.finditer(r"\.", name)}


def _flat(table: dict[str, Any], known: dict[str, Any], prefix: str = "") -> dict[str, Any]:
    """Flatten nested TOML tables into dotted option names, such as `log.crypter.key`."""
    flat: dict[str, Any] = {}
    for key, value in table.items():
        name = prefix + key
        is_group = isinstance(value, dict) and name in _groups(known)
        flat |= _flat(value, known, f"{name}.") if is_group else {name: value}
    return flat


def _options(command: Any) -> dict[str, Any]:
    """Map each long option name of a command, without the dashes, to its parameter."""
    return {name: param for param in command.params for name in _long_names(param)}


def _long_names(parameter: Any) -> Iterator[str]:
    for name in parameter.opts:
        if name.startswith("--") and name[2:] not in _NOT_IN_FILES:
            yield name[2:]


def _find(path: Path, key_name: str, key: str, known: dict[str, Any]) -> Any:
    name = key.replace("_", "-")
    if name not in known:
        raise UsageError(
            f"{path}: the configuration setting {key_name} is not an option{_hint(name, known)}"
        )
    return known[name]


def _hint(name: str, known: Iterable[str]) -> str:
    if name in REMOVED_OPTIONS:
        return f" any more; {REMOVED_OPTIONS[name].format(dashes='')}"
    if name == "no-verify":  # It is still an option of the command line, with another meaning.
        return " any more; use skip-file-check for the backup's files, or verify = false"
    matches = get_close_matches(name, known, 1)
    return f"; did you mean {matches[0]}?" if matches else "; see bkctl --help"


def _checked(path: Path, key_name: str, option: Any, value: object) -> object:
    """Validate an option's value from the configuration file, and convert it for Typer.

    The result is a bool for a flag. Other values become strings, as on the command line, in a list
    if the option is repeatable.
    """
    if option.is_flag:
        if isinstance(value, bool):
            return value
        raise UsageError(f"{path}: the configuration setting {key_name} must be true or false")
    if option.multiple and isinstance(value, list):
        return [_checked_text(path, key_name, each) for each in value]
    text = _checked_text(path, key_name, value)
    return [text] if option.multiple else text


def _checked_text(path: Path, key_name: str, value: object) -> str:
    if isinstance(value, datetime):
        return value.isoformat()
    if isinstance(value, int) and abs(value) > _MAX_NUMBER:
        raise UsageError(
            f"{path}: the configuration setting {key_name} is a number that is too large for any "
            "option; specify a smaller value"
        )
    if isinstance(value, (str, int, float)) and not isinstance(value, bool):
        return str(value)
    raise UsageError(f"{path}: the configuration setting {key_name} must be a string or a number")
