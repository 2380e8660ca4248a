"""Test that bkctl sets its own umask, and restores the previous one afterwards."""

from __future__ import annotations

import os

from bkctl.process.files.access import let_group_read, private_files, users_own_files


def umask() -> int:
    now = os.umask(0o077)
    os.umask(now)
    return now


def test_a_nested_block_restores_the_outer_umask() -> None:
    before = umask()
    with private_files():
        let_group_read()
        with private_files():
            assert umask() == 0o077
        assert umask() == 0o027
        with users_own_files():
            assert umask() == before
    assert umask() == before
