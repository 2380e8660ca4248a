"""`bkctl unpin`: lets backups be pruned again."""

from __future__ import annotations

from msgspec.structs import replace

from bkctl.commands.options.reporting.output import Output
from bkctl.commands.options.stored.repository import Backups, WaitOthers
from bkctl.commands.repo.pin_tag_common import Names, mark

HELP = """\
Its base backups can be pruned again too, unless another rule keeps them. Tags are not changed.

\b
Example:
  bkctl unpin 20261123T101500.000Z-full --storage local:///backups

\b
Exit codes: 0 success; 1 failure; 2 no such backup, the backup is unfinished, or
invalid option, nothing was changed; 6 another run holds the repository lock;
129/130/143 interrupted.
"""


def unpin(*, names: Names, backups: Backups, wait_lock: WaitOthers = None, output: Output) -> None:
    """Run `bkctl unpin`: let `bkctl prune` and `bkctl delete` remove the named backups again."""
    mark(
        backups,
        names,
        lambda marks: replace(marks, is_pinned=False),
        as_json=output.json,
        wait_lock=wait_lock,
    )
