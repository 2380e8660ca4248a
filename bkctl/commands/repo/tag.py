"""`bkctl tag`: changes the tags of backups."""

from __future__ import annotations

from typing import Annotated

from msgspec.structs import replace

from bkctl.commands.framework.declare import option
from bkctl.commands.options.reporting.output import Output
from bkctl.commands.options.stored.repository import Backups, WaitOthers
from bkctl.commands.repo.pin_tag_common import Names, mark
from bkctl.errors import UsageError

HELP = """\
Tags are labels of your choice. bkctl list shows them, and bkctl prune --keep-tag keeps backups by
tag.

\b
Example:
  bkctl tag latest --add monthly --storage local:///backups
  bkctl tag 20261123T101500.000Z-full --remove monthly --add audit-2026 --storage local:///backups

\b
Exit codes: 0 success; 1 failure; 2 no such backup, the backup is unfinished, or
invalid option, nothing was changed; 6 another run holds the repository lock;
129/130/143 interrupted.
"""

Add = Annotated[
    list[str] | None,
    option("--add", metavar="TAG", help="Add this tag to the backups (repeatable)."),
]
Remove = Annotated[
    list[str] | None,
    option("--remove", metavar="TAG", help="Remove this tag from the backups (repeatable)."),
]
Set = Annotated[
    list[str] | None,
    option("--set", metavar="TAG", help="Replace all existing tags with this tag (repeatable)."),
]


def tag(
    *,
    names: Names,
    backups: Backups,
    add: Add = None,
    remove: Remove = None,
    set_: Set = None,
    wait_lock: WaitOthers = None,
    output: Output,
) -> None:
    """Run `bkctl tag`: add, remove or replace the tags (user-defined labels) of
    the named backups.
    """
    from bkctl.repository.backup_dir.pins_tags import Marks, check_tag

    if not (add or remove or set_):
        raise UsageError("no tag change was requested; specify --add, --remove or --set")
    if set_ and (add or remove):
        raise UsageError("--set cannot be used with --add or --remove; specify one or the other")
    for tag_given in (*(add or ()), *(remove or ()), *(set_ or ())):
        check_tag(tag_given)

    def change(marks: Marks) -> Marks:
        kept = set(set_ or marks.tags) - set(remove or ())
        return replace(marks, tags=tuple(sorted(kept | set(add or ()))))

    mark(backups, names, change, as_json=output.json, wait_lock=wait_lock)
