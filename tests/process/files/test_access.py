"""The umask is a run's own, and the user's again behind it."""

from __future__ import annotations

import os

from bkctl.process.files.access import let_group_read, private_files, users_own_files


def umask() -> int:
    now = os.umask(0o077)
    os.umask(now)
    return now


def test_a_run_within_another_leaves_its_umask_as_it_was() -> None:
    before = umask()
    with private_files():
        let_group_read()
        with private_files():
            assert umask() == 0o077
        assert umask() == 0o027
        with users_own_files():
            assert umask() == before
    assert umask() == before
