"""Keep a store open between a test's writes."""

from __future__ import annotations

from pathlib import Path

from examples.tikv_store import TikvStore


class KeptOpen:
    """A mixin that keeps the store in `folder` open, as opening takes far longer than a write."""

    folder: Path
    api_version = 0
    _opened: TikvStore | None = None

    @property
    def opened(self) -> TikvStore:
        """The store, opened for writing."""
        self._opened = self._opened or TikvStore(self.folder, api_version=self.api_version)
        return self._opened

    @property
    def store(self) -> Path:
        """The store's directory. Accessing it closes the store, so that bkctl can read it."""
        if self._opened is not None:
            self._opened.close()
        self._opened = None
        return self.folder
