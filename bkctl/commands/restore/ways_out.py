"""Fit the command that a refusal advises to the mode of the restore.

--as-new and --update would replace intact data with an incomplete copy, so they cannot skip damaged
data. Their way out is an export, and a restore into a new directory.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from itertools import count
from typing import TYPE_CHECKING

from typer.main import get_current_context  # type: ignore[attr-defined]

from bkctl.commands.restore.damage_report import FIT_ADVICE
from bkctl.commands.runtime.advice import advice_of
from bkctl.errors import Advice, BkctlError
from bkctl.verdict.kinds import Flag, Overrule

if TYPE_CHECKING:
    from bkctl.commands.restore.options import RestoreOptions


@contextmanager
def fitting_advice(options: RestoreOptions) -> Iterator[None]:
    """Replace the advice of an error in the block by what works with `options`."""
    get_current_context().meta[FIT_ADVICE] = partial(_fitted, options=options)
    try:
        yield
    except BkctlError as e:
        e.advice = tuple(_fitted(each, options) for each in advice_of(e))
        raise


def _fitted(advice: Advice, options: RestoreOptions) -> Advice:
    """Return `advice`, or a command that gets the same data if the mode cannot follow it."""
    skips = advice.values.get(Flag.SKIP_DAMAGED) or advice.values.get("fill_from")
    if advice.command == "export" or (skips and options.cluster.as_new):
        # These options of a restore mean something else in an export.
        others = "pd", "resume", "key_format", *options.tls.values(), *options.hosts.values()
        values = dict.fromkeys(others) | {
            "accounts": None,
            "names": tuple(filter(None, (options.backup, options.name))),
            "overrule": tuple(each for each in options.overrule or () if each == Overrule.FINDINGS),
            "to": _unused("exported"),
        }
        return Advice("To export the readable data", {**values, **advice.values}, "export")
    if skips and options.directory.update and options.directory.to is not None:
        values = {"update": None, "to": _unused(f"{options.directory.to}-salvaged")}
        return advice._replace(values={**advice.values, **values})
    if skips and options.tidb.tidb is not None:  # Only a new run may read other files.
        return advice._replace(values={**advice.values, "resume": None})
    return advice


def _unused(path: str) -> str:
    paths = (f"{path}-{number}" if number > 1 else path for number in count(1))
    return next(each for each in paths if not os.path.lexists(each))
