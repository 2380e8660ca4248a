"""`bkctl delete`: removes backups by their names."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Annotated

import typer

from bkctl.commands.options.encryption import Encryption
from bkctl.commands.options.output import Output
from bkctl.commands.options.repository import Repository, WaitLock
from bkctl.commands.repo.removal_common import DryRun, remove, tell_removal

if TYPE_CHECKING:
    from bkctl.repository.retention.prune import PrunePlan

HELP = """\
A backup that others build on stays, unless those are named too, or go with it by --with-dependents.
What a failed or killed run left (bkctl list shows it as unfinished) can be removed in the same way,
at once: --resume finds nothing of it any more. So can damaged backups, which bkctl prune leaves
alone. What is pinned stays until bkctl unpin, what the storage keeps from deletion until that ends.
Files in the directory that neither bkctl nor br wrote are left in place.

\b
Example:
  bkctl delete 20261123T101500.000Z-full --storage local:///backups --dry-run
  bkctl delete 20261123T101500.000Z-full --with-dependents --storage gcs://bucket/backups

\b
Exit codes: 0 deleted; 1 failed; 2 no such backup, one that others build on or that
has to stay, bad option: nothing was removed; 6 another run holds the repository's lock;
129/130/143 interrupted. A deletion that was cut off leaves only whole backups; the next
bkctl prune does the rest.
"""

Names = Annotated[
    list[str], typer.Argument(metavar="NAME...", help="Backups, or what runs left unfinished.")
]
WithDependents = Annotated[
    bool, typer.Option("--with-dependents", help="Delete also what builds on them.")
]


def delete(
    *,
    names: Names,
    repository: Repository,
    with_dependents: WithDependents = False,
    dry_run: DryRun = False,
    wait_lock: WaitLock = None,
    encryption: Encryption,
    output: Output,
) -> None:
    """Delete backups."""
    from bkctl.repository.retention.delete import plan_deletion
    from bkctl.ui.reports.prunes import removal_document

    with repository.open(encryption.optional_cipher()) as storage:

        def make_plan() -> PrunePlan:
            return plan_deletion(storage, names, time.time(), with_dependents=with_dependents)

        if dry_run:
            tell_removal(make_plan, removal_document, as_json=output.json)
        else:
            remove(
                storage,
                "delete",
                make_plan,
                removal_document,
                as_json=output.json,
                wait_lock=wait_lock,
            )
