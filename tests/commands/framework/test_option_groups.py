"""Test option groups, their nesting, and the options that must match when a backup is resumed."""

from __future__ import annotations

import inspect

from bkctl.commands.backup.options import BackupOptions
from bkctl.commands.framework.option_groups import flattened
from bkctl.commands.options.source.store import Recovery, SourceAccess
from bkctl.store.datadir.raft_log_mode import RaftLogMode


def test_parsed_options_are_passed_in_their_groups() -> None:
    taken = []

    def run(*, asked: BackupOptions) -> None:
        taken.append(asked)

    command = flattened(run)
    usual = {name: each.default for name, each in inspect.signature(command).parameters.items()}
    command(**usual | {"jobs": 3, "allow_minority": True})
    assert taken == [BackupOptions(jobs=3, access=SourceAccess(allow_minority=True))]


def test_compared_options_use_the_stored_format() -> None:
    assert BackupOptions(jobs=3).compared() == {}
    access = SourceAccess(
        allow_minority=True, raft_log=RaftLogMode.ALL, recovery=Recovery.POINT_IN_TIME
    )
    assert BackupOptions(access=access).compared() == {
        "allow-minority": True,
        "raft-log": "all",
        "recovery": "point-in-time",
    }
