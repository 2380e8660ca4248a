"""A store that tests write to again and again."""

from __future__ import annotations

from pathlib import Path

from examples.tikv_store import TikvStore


class KeptOpen:
    """Has a store in `folder`, open from one write to the next: opening it takes far longer."""

    folder: Path
    api_version = 0
    _opened: TikvStore | None = None

    @property
    def opened(self) -> TikvStore:
        """The store, to be written to."""
        self._opened = self._opened or TikvStore(self.folder, api_version=self.api_version)
        return self._opened

    @property
    def store(self) -> Path:
        """Where it lies, closed so that it can be read."""
        if self._opened is not None:
            self._opened.close()
        self._opened = None
        return self.folder
