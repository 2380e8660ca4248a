"""Define the messages between the coordinator, the Dask workers and their agents.

    coordinator  --tasks with Parcels-->  Dask worker (`bridge`)  --(number, Parcel)-->     agent
    coordinator  <--Parcels, events-----  Dask worker (`bridge`)  <--(number, reply)------  agent

A Parcel hides its pickled content, because Dask logs and displays task arguments. A Parcel for an
agent holds either a RangeJob, which produces PoolEvents, or a Question, which produces one Parcel.
"""

from __future__ import annotations

import pickle
from collections.abc import Callable
from typing import Any

from msgspec import Struct

from bkctl import errors
from bkctl.errors import BkctlError


class Parcel:
    """A pickled message whose content does not appear in Dask's logs."""

    __slots__ = ("_data",)

    def __init__(self, content: Any) -> None:
        self._data = pickle.dumps(content, protocol=5)

    def __repr__(self) -> str:
        return f"Parcel({len(self._data)} bytes)"

    def __sizeof__(self) -> int:
        return len(self._data)

    def open(self) -> Any:
        return pickle.loads(self._data)


class Question(Struct, frozen=True):
    """A remote procedure call to the process that holds a TiKV store open on another machine.

    That process calls `method` on its `WorkerStore` with `args`, and replies with the result.
    """

    method: Callable[..., Any]
    args: tuple[Any, ...]


class Refused(Struct, frozen=True):
    """An exception in a form that can be sent back from another machine.

    - `error`: the name of the exception's class in `bkctl.errors`.
    - `text`: the exception's message.
    """

    error: str
    text: str
    remedy: str = ""
    advice: tuple[errors.Advice, ...] = ()

    @classmethod
    def of(cls, error: BkctlError) -> Refused:
        """Convert an exception to an error reply that can be sent to another machine.

        The reply names the exception's nearest class that is defined in `bkctl.errors`.
        """
        known = (each.__name__ for each in type(error).__mro__ if _own_error(each.__name__))
        return cls(next(known, "BkctlError"), error.problem, error.remedy, error.advice)

    def as_error(self, where: str = "") -> BkctlError:
        """Rebuild the exception, with the remote machine's name `where` before its message."""
        kind = _own_error(self.error) or BkctlError
        return kind(f"{where}{self.text}", remedy=self.remedy).advising(*self.advice)


def _own_error(name: str) -> type[BkctlError] | None:
    """Return the exception class called `name` in `bkctl.errors`.

    Return None if there is no such class, or if it cannot be constructed from a message.
    """
    found = getattr(errors, name, None)
    is_error = isinstance(found, type) and issubclass(found, BkctlError)
    return found if is_error and found is not errors.CancelledError else None
