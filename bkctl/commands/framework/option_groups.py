"""Bundle related options into typed groups that commands share.

    class Tls(OptionGroup, frozen=True):
        ca: Annotated[Path | None, option("--ca", …)] = None

    def verify(*, tls: Tls) -> None        accepts --ca, available as tls.ca

To add an option, add a field to a group with its help, parser and environment variable. Mark it
`COMPARED` if it must not change while a backup is unfinished, and see `command_line` if it can hold
a secret. Groups can be nested. The first line of a group's docstring is the heading of its options
in the help.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator
from copy import copy
from functools import cache
from typing import Annotated, Any, cast, get_args, get_origin

import typer
from msgspec import Struct, to_builtins
from typer.models import ParameterInfo

COMPARED = "compared"
"""Marks an option that `--resume` and every `--part` must set to the first run's value."""


class OptionGroup(Struct, frozen=True, kw_only=True):
    """A base class for a group of related command-line options, which commands can share.

    Each field is an option or a nested group, and has a default.
    """

    @classmethod
    def declarations(cls) -> Iterator[inspect.Parameter]:
        """Yield the name, annotation and default of each option, also of nested groups."""
        return _options_among(_fields(cls))

    def values(self) -> dict[str, object]:
        """Return the value of each option by its field name, also of nested groups."""
        found: dict[str, object] = {}
        for name in self.__struct_fields__:
            value = getattr(self, name)
            found |= value.values() if isinstance(value, OptionGroup) else {name: value}
        return found

    def compared(self) -> dict[str, object]:
        """Return the option values that must match when another process joins or resumes a backup.

        These options are the fields annotated with `COMPARED`. The result maps each option name,
        without the leading dashes, to its value in JSON form. Options that have their default value
        are left out.
        """
        values = self.values()
        return {
            field.name.replace("_", "-"): to_builtins(values[field.name])
            for field in self.declarations()
            if COMPARED in get_args(field.annotation) and values[field.name] != field.default
        }


def flattened(function: Callable[..., None]) -> Callable[..., None]:
    """Wrap a command function that has `OptionGroup` parameters, so that Typer can call it.

    Typer does not support groups of options. The wrapper therefore has one parameter per option,
    and rebuilds the group objects before it calls `function`.
    """
    own = tuple(inspect.signature(function, eval_str=True).parameters.values())
    return _with_options(function, own)


def side_options(group: type[OptionGroup]) -> Iterator[Any]:
    """Yield the options of `group` as parameters that act only through their callbacks.

    They can be added to any command, because their values are not passed to its function.
    """
    # Typer builds options only as part of a command.
    app = typer.Typer(add_completion=False, rich_markup_mode=None)
    app.command()(_with_options(lambda: None, _fields(group)))
    for parameter in typer.main.get_command(app).params:
        parameter.expose_value = False
        yield parameter


def _with_options(
    function: Callable[..., None], own: tuple[inspect.Parameter, ...]
) -> Callable[..., None]:
    parameters = list(_options_among(own))

    def command(**given: Any) -> None:
        function(**_grouped(own, given))

    command.__name__, command.__doc__ = function.__name__, function.__doc__
    command.__module__ = function.__module__
    command.__annotations__ = {each.name: each.annotation for each in parameters}
    vars(command)["__signature__"] = inspect.Signature(parameters)
    return command


def _options_among(fields: tuple[inspect.Parameter, ...]) -> Iterator[inspect.Parameter]:
    for field in fields:
        if _is_group(field.annotation):
            yield from _options_among(_fields(field.annotation))
        else:
            yield field.replace(kind=field.KEYWORD_ONLY)


def _grouped(fields: tuple[inspect.Parameter, ...], given: dict[str, Any]) -> dict[str, Any]:
    return {
        field.name: field.annotation(**_grouped(_fields(field.annotation), given))
        if _is_group(field.annotation)
        else given[field.name]
        for field in fields
    }


def _is_group(annotation: object) -> bool:
    return isinstance(annotation, type) and issubclass(annotation, OptionGroup)


@cache
def _fields(kind: type[OptionGroup]) -> tuple[inspect.Parameter, ...]:
    # Options inherited from a base group keep the base group's heading.
    hints: dict[str, Any] = {}
    for base in reversed(kind.__mro__):
        if issubclass(base, OptionGroup):
            own = inspect.get_annotations(base, eval_str=True)
            hints |= {name: _with_heading(_title(base), hint) for name, hint in own.items()}
    return tuple(
        inspect.Parameter(
            name, inspect.Parameter.KEYWORD_ONLY, default=default, annotation=hints[name]
        )
        for name, default in zip(kind.__struct_fields__, kind.__struct_defaults__, strict=True)
    )


def _title(kind: type[OptionGroup]) -> str:
    return (kind.__doc__ or "").partition("\n")[0].rstrip(".")


def _with_heading(title: str, annotation: Any) -> Any:
    """Return a copy of an option's annotation that places it under the help heading `title`."""
    if get_origin(annotation) is not Annotated:
        return annotation
    kind, *extras = get_args(annotation)
    for number, each in enumerate(extras):
        if isinstance(each, ParameterInfo):
            extras[number] = info = copy(each)
            vars(info)["rich_help_panel"] = title
    arguments = (kind, *extras)
    return cast("Any", Annotated)[arguments]
