"""Build a new store from SST files in a subprocess.

RocksDB reads files during ingestion and can crash on a maliciously crafted one. Such a crash ends
only the subprocess, and is reported as an error that names the files.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct

from bkctl.errors import CorruptionError, WorkerDiedError
from bkctl.process.workers.helper import Helper, HelperDiedError

if TYPE_CHECKING:
    from typing import Self

    from bkctl.store.build.create import NewStore, RefusedFile

_SHOWN_FILES = 4


class NamedFile(Struct, frozen=True):
    """The path of a complete SST file and the name to show for it in messages."""

    shown_name: str
    path: Path


class _Make(Struct, frozen=True):
    path: Path
    families: tuple[str, ...]


class _Ingest(Struct, frozen=True):
    family: str
    files: tuple[NamedFile, ...]


class _Finish(Struct, frozen=True):
    pass


class StoreBuilder:
    """Creates a new RocksDB store from SST files, using a subprocess.

    Use it as a context manager, which stops the subprocess on exit.
    """

    def __init__(self) -> None:
        """Start the subprocess; call `make` next to create the store."""
        self._helper = Helper(_Builder, "builder")
        self._helper.start()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self._helper.close()

    def make(self, path: Path, families: Iterable[str]) -> None:
        """Create an empty store in the new directory `path`; raise StorageError on failure."""
        self._ask(_Make(path, tuple(families)), str(path))

    def ingest(self, family: str, files: Sequence[NamedFile]) -> RefusedFile | None:
        """Move SST files into a column family; return the file rejected as invalid, or None.

        Raise CorruptionError if RocksDB crashes on a file, StorageError for other failures.
        """
        return self._ask(_Ingest(family, tuple(files)), _describe_files(files))

    def finish(self) -> None:
        """Finalize and close the store; raise StorageError on failure."""
        self._ask(_Finish(), "the new store")

    def _ask(self, request: _Make | _Ingest | _Finish, error_prefix: str) -> RefusedFile | None:
        try:
            answers = list(self._helper.ask(request))
        except HelperDiedError as e:
            if e.is_crash:
                raise CorruptionError(
                    f"{error_prefix}: RocksDB crashed during ingestion ({e})"
                ) from None
            raise WorkerDiedError(
                f"{error_prefix}: the subprocess that builds the store ended unexpectedly: {e}"
            ) from None
        return answers[0] if answers else None


class _Builder:
    """Handles the create, ingest and finish requests for one store inside the subprocess."""

    def __init__(self) -> None:
        from bkctl.store.build import create as new_store

        self._module = new_store
        self._store: NewStore | None = None

    def __call__(self, request: _Make | _Ingest | _Finish) -> Iterator[RefusedFile]:
        if isinstance(request, _Make):
            self._store = self._module.NewStore(request.path, request.families)
            return
        assert self._store is not None
        if isinstance(request, _Finish):
            self._store.finish()
            return
        named = [(file.shown_name, file.path) for file in request.files]
        refused = self._module.ingest_named(self._store, request.family, named)
        if refused is not None:
            yield refused


def _describe_files(files: Sequence[NamedFile]) -> str:
    names = ", ".join(file.shown_name for file in files[:_SHOWN_FILES])
    more = len(files) - _SHOWN_FILES
    return f"one of {names} and {more} more files" if more > 0 else names
