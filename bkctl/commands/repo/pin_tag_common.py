"""Change and print the pins and tags of backups, for `bkctl pin`, `unpin` and `tag`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Annotated

import typer

from bkctl.commands.framework import declare as options
from bkctl.commands.runtime.skipped_backups import warn_of_skipped
from bkctl.ui.terminal.output import Page, print_json

if TYPE_CHECKING:
    from bkctl.commands.options.stored.repository import Backups
    from bkctl.repository.backup_dir.pins_tags import Marks

Names = Annotated[
    list[str],
    typer.Argument(
        metavar="NAME...", help="Names of the backups, or latest for the newest backup."
    ),
]


def mark(
    backups: Backups,
    names: Sequence[str],
    change: Callable[[Marks], Marks],
    *,
    as_json: bool,
    wait_lock: int | None = None,
) -> None:
    """Update and print the named backups' tags or pinned (protected from deletion) state.

    `change` is a function that takes a backup's current pinned state and tags, and returns the new
    ones. Every backup must exist and be complete; otherwise none is changed.
    """
    from bkctl.repository.backup_dir.pins_tags import change_marks, changed
    from bkctl.repository.catalog.listing import open_backup, read_catalog
    from bkctl.repository.locking.lock import pins_and_tags_lock, repository_lock
    from bkctl.repository.read.gate import wrong_data_warnings

    with backups.open() as storage:
        storage.list_folders()  # fail on a mistyped path before the lock creates it
        # The lock keeps a concurrent prune from removing a backup that was just pinned.
        with repository_lock(
            storage, "pin", notify=options.notify, of=pins_and_tags_lock(), wait=wait_lock or 0
        ):
            catalog, store_id = read_catalog(storage), backups.store_id
            chosen = [catalog.chains.find(name, store_id=store_id) for name in names]
            for name, backup in zip(names, chosen, strict=True):
                warn_of_skipped(wrong_data_warnings(backup, catalog))
                warn_of_skipped(catalog.choice_warnings(backup, name, store_id=store_id))
            found = {backup.name: backup.marks for backup in chosen}
            for name, marks in found.items():
                # Validate every change first, so that either all backups change or none.
                changed(marks, change, f"{storage.url}: backup {name}")
            marked = {
                name: change_marks(storage, open_backup(storage, name), change) for name in found
            }
        if as_json:
            print_json(
                {
                    "storage": storage.url,
                    "backups": [
                        {"name": name, "pinned": marks.is_pinned, "tags": list(marks.tags)}
                        for name, marks in marked.items()
                    ],
                }
            )
            return
        page = Page.of_stdout()
        for name, marks in marked.items():
            tags = f", tags {', '.join(marks.tags)}" if marks.tags else ""
            page.line(f"{page.bold(name)}: {'pinned' if marks.is_pinned else 'not pinned'}{tags}")
