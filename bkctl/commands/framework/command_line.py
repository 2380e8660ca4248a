"""Turn option values back into arguments, for the commands that bkctl advises.

The names, order and defaults come from the declarations, so advice includes a new option without
further code. An option whose value can hold a secret is declared with a `Printed` mark.
`bkctl.ui.terminal.shell` quotes the arguments.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from enum import Enum
from inspect import Parameter
from pathlib import Path
from typing import get_args

from msgspec import Struct
from typer.models import ArgumentInfo, OptionInfo

from bkctl.commands.framework.option_groups import OptionGroup
from bkctl.user_data import private

_BASE64_KEY = re.compile(r"[A-Za-z0-9+/]{43}|[A-Za-z0-9+/]+=+")
_USER_DATA = frozenset({"KEY", "[KEY]", "DB.TABLE", "OLD=NEW", "NAME@HOST"})
"""The metavars of the options and arguments whose values are keys, tables or accounts."""


class Printed(Struct, frozen=True):
    """An annotation that controls how an option appears in commands that bkctl prints.

    The value is printed as `text(value)`, which can mask secrets. If that is None, it is omitted.
    """

    text: Callable[[str], str | None]


def _unless_key(value: str) -> str | None:
    if value.startswith(("/dev/fd/", "/proc/self/fd/")):
        return "FILE"  # The pipe of a shell's `<(command)` ends with this run.
    # The file may be on another host, so it need not exist.
    is_path = ("/" in value or "." in value) and not _BASE64_KEY.fullmatch(value)
    return value if is_path or os.path.lexists(value) else None


def mask_logins(urls: str) -> str:
    """Return comma-separated URLs with their user names and passwords masked."""
    from bkctl.storage.spec import mask_userinfo

    return ",".join(map(mask_userinfo, urls.split(",")))


SECRET = Printed(lambda value: None)
"""Marks an option that is never printed."""
KEY_FILE = Printed(_unless_key)
"""Marks the path of a key file, in whose place a user may have typed the key itself."""


def arguments_for(
    group: type[OptionGroup],
    values: Mapping[str, object],
    *,
    explicit: Collection[str] = (),
    unmasked: Collection[str] = (),
    absolute_paths: bool = False,
) -> list[str]:
    """Return the arguments that set the options of `group` to `values`, which are by field name.

    Values for which `group` has no option are ignored. So are defaults, except those of the
    `explicit` options, which may have to override a configuration file. The `unmasked` options keep
    their secrets.
    """
    return arguments_of(
        group.declarations(),
        values,
        explicit=explicit,
        unmasked=unmasked,
        absolute_paths=absolute_paths,
    )


def arguments_of(
    declarations: Iterable[Parameter],
    values: Mapping[str, object],
    *,
    explicit: Collection[str] = (),
    unmasked: Collection[str] = (),
    absolute_paths: bool = False,
) -> list[str]:
    """Return the arguments as `arguments_for` does, for the parameters of any command."""
    arguments: list[str] = []
    for field in declarations:
        marks = {type(each): each for each in get_args(field.annotation)[1:]}
        value = values.get(field.name)
        if OptionInfo not in marks or (value == field.default and field.name not in explicit):
            continue
        # Inside `Annotated`, Typer keeps the first name of an option in `default`.
        name, _, negation = marks[OptionInfo].default.partition("/")
        if isinstance(value, bool):
            arguments += filter(None, [name if value else negation])
            continue
        printed = None if field.name in unmasked else marks.get(Printed)
        for text in _texts(value, printed, absolute_paths):
            arguments += name, _marked(text, marks[OptionInfo])
    return arguments


def positionals_of(declarations: Iterable[Parameter], values: Mapping[str, object]) -> list[str]:
    """Return the words for the positional arguments among `values`."""
    arguments: list[str] = []
    for field in declarations:
        marks = {type(each): each for each in get_args(field.annotation)[1:]}
        if ArgumentInfo in marks:
            texts = _texts(values.get(field.name), marks.get(Printed), absolute_paths=False)
            arguments += (_marked(text, marks[ArgumentInfo]) for text in texts)
    return arguments


def _marked(text: str, declared: OptionInfo | ArgumentInfo) -> str:
    return private(text) if declared.metavar in _USER_DATA else text


def _texts(value: object, printed: Printed | None, absolute_paths: bool) -> Iterator[str]:
    """Yield the text of each of an option's values that may be printed."""
    for each in value if isinstance(value, list | tuple) else [value]:
        if each is None:
            continue
        plain = str(each.value if isinstance(each, Enum) else each)
        if (text := plain if printed is None else printed.text(plain)) is not None:
            yield str(Path(text).absolute()) if absolute_paths and isinstance(each, Path) else text
