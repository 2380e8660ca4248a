"""What the coordinator, the Dask workers and the agents beside them tell each other.

    coordinator  --tasks with Parcels-->  Dask worker (`bridge`)  --(number, Parcel)-->     agent
    coordinator  <--Parcels, events-----  Dask worker (`bridge`)  <--(number, what came)--  agent

A Parcel holds pickled bytes that show nowhere: Dask logs and shows what its tasks are given. In one
to the agent is a RangeJob, of which PoolEvents come, or a Question, of which one Parcel comes.
"""

from __future__ import annotations

import pickle
from collections.abc import Callable
from typing import Any

from msgspec import Struct

from bkctl import errors
from bkctl.errors import BkctlError


class Parcel:
    """A message on its way through Dask."""

    __slots__ = ("_data",)

    def __init__(self, content: Any) -> None:
        self._data = pickle.dumps(content, protocol=5)

    def __repr__(self) -> str:
        return f"Parcel({len(self._data)} bytes)"

    def __sizeof__(self) -> int:
        return len(self._data)

    def open(self) -> Any:
        """What is in it."""
        return pickle.loads(self._data)


class Question(Struct, frozen=True):
    """A method of `bkctl.backup.dask.store.Store` to be called, and with what."""

    method: Callable[..., Any]
    args: tuple[Any, ...]


class Refused(Struct, frozen=True):
    """The answer to what failed: the error's class in `bkctl.errors`, and its text."""

    error: str
    text: str

    @classmethod
    def of(cls, error: BkctlError) -> Refused:
        """Of any error that is meant for users."""
        known = (each.__name__ for each in type(error).__mro__ if _own_error(each.__name__))
        return cls(next(known, "BkctlError"), str(error))

    def as_error(self, where: str = "") -> BkctlError:
        """The error, to be raised here; `where` is the machine that it is from."""
        return (_own_error(self.error) or BkctlError)(f"{where}{self.text}")


def _own_error(name: str) -> type[BkctlError] | None:
    """An error class whose one argument is its text."""
    found = getattr(errors, name, None)
    is_error = isinstance(found, type) and issubclass(found, BkctlError)
    return found if is_error and found is not errors.CancelledError else None
