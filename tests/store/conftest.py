"""Fixtures for tests of encrypted stores: sample stores and a private in-memory directory."""

from __future__ import annotations

import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from bkctl.store.datadir import memfd as memory
from tests.store.encrypted import (
    fill,
)
from tests.support.store.files import WRITER


@pytest.fixture
def shared_memory(monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Provide a private directory in /dev/shm for the test."""
    with tempfile.TemporaryDirectory(dir="/dev/shm") as path:
        monkeypatch.setattr(memory, "_SHARED_MEMORY", Path(path))
        yield Path(path)


@pytest.fixture
def plain_store(tmp_path: Path) -> Path:
    fill(tmp_path / "plain" / "db")
    return tmp_path / "plain"


@pytest.fixture(scope="session")
def _killed_once(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("killed")
    with subprocess.Popen(
        [sys.executable, "-c", WRITER, str(path / "db")],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    ) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == b"ready\n"
        process.send_signal(signal.SIGKILL)
    return path


@pytest.fixture
def killed_store(_killed_once: Path, tmp_path: Path) -> Path:
    """Return a modifiable data directory whose newest records are only in the WAL."""
    return shutil.copytree(_killed_once, tmp_path / "killed")
