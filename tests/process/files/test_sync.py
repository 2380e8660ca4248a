"""Test which errors of a directory's sync are reported."""

import errno
import os
from unittest.mock import Mock

import pytest

from bkctl.process.files.sync import sync_directory_at


def test_only_a_missing_sync_operation_is_tolerated(tmp_path, monkeypatch):
    errors = OSError(errno.EINVAL, "not supported"), OSError(errno.EIO, "disk failure")
    monkeypatch.setattr(os, "fsync", Mock(side_effect=errors))
    sync_directory_at(tmp_path)
    with pytest.raises(OSError, match="disk failure"):
        sync_directory_at(tmp_path)
