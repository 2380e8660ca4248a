"""Tests of files that exist only in memory."""

from __future__ import annotations

import os

import pytest

from bkctl.store.datadir.memfd import MemoryFile


def test_a_python_without_memfd_create_uses_the_c_library(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(os, "memfd_create", raising=False)
    file = MemoryFile([b"plain ", b"text"])
    try:
        assert file.path.read_bytes() == b"plain text"
        assert os.readlink(file.path).startswith("/memfd:bkctl")
        assert not os.get_inheritable(file.descriptor)
    finally:
        file.close()
