"""`bkctl pin`: keeps backups from being pruned."""

from __future__ import annotations

from msgspec.structs import replace

from bkctl.commands.options.reporting.output import Output
from bkctl.commands.options.stored.repository import Backups, WaitOthers
from bkctl.commands.repo.pin_tag_common import Names, mark

HELP = """\
bkctl prune keeps a pinned backup and its base backups, regardless of the --keep options, until you
run bkctl unpin. bkctl delete refuses to delete it. bkctl list and bkctl show mark pinned backups.

\b
Example:
  bkctl pin 20261123T101500.000Z-full --storage local:///backups
  bkctl pin latest --storage gcs://bucket/backups

\b
Exit codes: 0 success; 1 failure; 2 no such backup, the backup is unfinished, or
invalid option, nothing was changed; 6 another run holds the repository lock;
129/130/143 interrupted.
"""


def pin(*, names: Names, backups: Backups, wait_lock: WaitOthers = None, output: Output) -> None:
    """Run `bkctl pin`: protect the named backups from `bkctl prune` and `bkctl delete`."""
    mark(
        backups,
        names,
        lambda marks: replace(marks, is_pinned=True),
        as_json=output.json,
        wait_lock=wait_lock,
    )
