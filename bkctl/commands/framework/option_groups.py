"""Options that belong together, as one typed value: commands share it, and take it whole.

    class Tls(Group, frozen=True):
        ca: Annotated[Path | None, option("--ca", …)] = None

    def verify(*, tls: Tls) -> None        has --ca, as tls.ca

A new option is a field of a group, with its help, parser and variable, and with `COMPARED` if it
must not change while a backup is unfinished. A field may be a group, too. The first line of a
group's docstring is what stands above its options in the help.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator
from copy import copy
from functools import cache
from typing import Annotated, Any, cast, get_args, get_origin

from msgspec import Struct, to_builtins
from typer.models import ParameterInfo

COMPARED = "compared"
"""In an option's annotation: `--resume` and each `--part` must give what the first run gave."""


class OptionGroup(Struct, frozen=True, kw_only=True):
    """What some options say; each field is one or a group of them, and has a default."""

    def compared(self) -> dict[str, object]:
        """The options that are `COMPARED` and not as by default, by their names, for JSON."""
        found: dict[str, object] = {}
        for field in _fields(type(self)):
            value = getattr(self, field.name)
            if isinstance(value, OptionGroup):
                found |= value.compared()
            elif COMPARED in get_args(field.annotation) and value != field.default:
                found[field.name.replace("_", "-")] = to_builtins(value)
        return found


def flattened(function: Callable[..., None]) -> Callable[..., None]:
    """The function as Typer wants it: with a parameter for each option of its groups."""
    own = tuple(inspect.signature(function, eval_str=True).parameters.values())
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
    # A group may go on from another, whose options keep their own heading.
    hints: dict[str, Any] = {}
    for base in reversed(kind.__mro__):
        if issubclass(base, OptionGroup):
            own = inspect.get_annotations(base, eval_str=True)
            hints |= {name: _under(_title(base), hint) for name, hint in own.items()}
    return tuple(
        inspect.Parameter(
            name, inspect.Parameter.KEYWORD_ONLY, default=default, annotation=hints[name]
        )
        for name, default in zip(kind.__struct_fields__, kind.__struct_defaults__, strict=True)
    )


def _title(kind: type[OptionGroup]) -> str:
    return (kind.__doc__ or "").partition("\n")[0].rstrip(".")


def _under(title: str, annotation: Any) -> Any:
    """The annotation of an option that stands under a heading in the help."""
    if get_origin(annotation) is not Annotated:
        return annotation
    kind, *extras = get_args(annotation)
    for number, each in enumerate(extras):
        if isinstance(each, ParameterInfo):
            extras[number] = told = copy(each)
            vars(told)["rich_help_panel"] = title
    arguments = (kind, *extras)
    return cast("Any", Annotated)[arguments]
