"""Assign the values of a repeated --raft-dir or --wal-dir to the stores that they belong to."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path

from bkctl.errors import UsageError


def dirs_by_store(
    option: str, values: Sequence[Path], name: str, stores: Sequence[Path], *, is_ordered: bool
) -> list[Path | None]:
    """Return the directory that `option` specifies for each of `stores`, or None if it has none.

    `values` are either one directory per store, in order, or of the form DB=DIR. `name` is the
    option that supplied the stores, and `is_ordered` is whether the user listed them one by one.
    Raise UsageError unless each directory belongs to exactly one store.
    """
    if not values or not stores:
        return [None] * len(stores)
    # An environment variable is split at colons, which the name of a directory can also contain.
    if os.path.isdir(whole := os.pathsep.join(map(str, values))):
        values = [Path(whole)]
    named = [str(each) for each in values if "=" in str(each) and not os.path.isdir(each)]
    if not named:
        found: list[Path | None] = list(_in_order(option, values, name, stores, is_ordered))
    elif len(named) < len(values):
        raise UsageError(f"{option}: the forms DIR and DB=DIR cannot be mixed; use only one")
    else:
        found = [None] * len(stores)
        for text in named:
            number, directory = _split(option, text, name, stores)
            if found[number] is not None:
                raise UsageError(
                    f"{option} is specified twice for the store {stores[number]}; remove one"
                )
            found[number] = directory
    real = [os.path.realpath(each) for each in found if each is not None]
    if shared := next((each for each in real if real.count(each) > 1), None):
        raise UsageError(
            f"{option} {shared} is specified for several stores; specify each store's own directory"
        )
    return found


def _in_order(
    option: str, values: Sequence[Path], name: str, stores: Sequence[Path], is_ordered: bool
) -> Sequence[Path]:
    by_name = f"name the store of each directory, as in {option} {stores[0]}=DIR"
    if len(stores) == 1:
        values = values[-1:]  # As with other options, a later value overrides an earlier one.
    if len(values) > len(stores):
        raise UsageError(
            f"{option} is specified {len(values)} times, but a store has only one such directory "
            f"and {name} selects {len(stores)}; remove the extra ones"
        )
    if len(values) < len(stores):
        raise UsageError(
            f"{option} applies to a single store, but {name} selects {len(stores)}; repeat it "
            f"for each store in the order of {name}, or {by_name}"
        )
    if not is_ordered:
        raise UsageError(
            f"{option}: the stores have no explicit order, because one {name} selects several of "
            f"them; {by_name}"
        )
    return values


def _split(option: str, text: str, name: str, stores: Sequence[Path]) -> tuple[int, Path]:
    """Parse DB=DIR into the index of the store and the directory. Both paths may contain `=`."""
    for at in (at for at, character in enumerate(text[:-1]) if at and character == "="):
        store = text[:at]
        numbers = [n for n, each in enumerate(stores) if _data_dir(each) == _data_dir(Path(store))]
        numbers = numbers or [n for n, each in enumerate(stores) if each.name == store]
        if len(numbers) == 1:
            return numbers[0], Path(os.path.expanduser(text[at + 1 :]))
    raise UsageError(
        f"{option} {text}: expected an existing directory or DB=DIR, where DB is one of the "
        f"{name} stores: {', '.join(map(str, stores))}"
    )


def _data_dir(store: Path) -> str:
    return os.path.realpath(store.parent if store.name == "db" else store)
