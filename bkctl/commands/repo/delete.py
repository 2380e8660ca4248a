"""`bkctl delete`: removes backups by their names."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Annotated

import typer

from bkctl.commands.framework.declare import option
from bkctl.commands.options.reporting.output import Output
from bkctl.commands.options.stored.encryption import Encryption
from bkctl.commands.options.stored.repository import Repository, WaitOthers
from bkctl.commands.repo.removal_common import DryRun, remove

if TYPE_CHECKING:
    from bkctl.repository.retention.prune import PrunePlan

HELP = """\
A backup that others depend on is not deleted, unless you also name those or add --with-dependents.
You can also delete an unfinished backup left by a failed or killed run (see bkctl list); it can
then no longer be resumed. Corrupt backups, which bkctl prune keeps, can be deleted too. A pinned
backup is protected until bkctl unpin, and a backup under the storage's object lock until that
expires. Files in the directory that neither bkctl nor br wrote are left in place.

\b
Example:
  bkctl delete 20261123T101500.000Z-full --storage local:///backups --dry-run
  bkctl delete 20261123T101500.000Z-full --with-dependents --storage gcs://bucket/backups

\b
Exit codes: 0 deleted; 1 failure; 2 no such backup, the backup is protected or
others depend on it, or invalid option, nothing was removed; 6 another run holds
the repository lock; 129/130/143 interrupted. An interrupted deletion leaves
only valid backups, and the next bkctl prune finishes it.
"""

Names = Annotated[
    list[str],
    typer.Argument(
        metavar="NAME...", help="Names of the backups to delete, complete or unfinished."
    ),
]
WithDependents = Annotated[
    bool,
    option(
        "--with-dependents",
        help="Also delete the incremental backups that depend on the named backups.",
    ),
]


def delete(
    *,
    names: Names,
    repository: Repository,
    with_dependents: WithDependents = False,
    dry_run: DryRun = False,
    wait_lock: WaitOthers = None,
    encryption: Encryption,
    output: Output,
) -> None:
    """Run `bkctl delete`: remove the named backups from a repository, or only list them in a dry
    run.
    """
    from bkctl.repository.retention.delete import plan_deletion
    from bkctl.ui.reports.prunes import removal_document

    with repository.open(encryption.optional_cipher()) as storage:

        def make_plan() -> PrunePlan:
            return plan_deletion(storage, names, time.time(), with_dependents=with_dependents)

        remove(
            storage,
            "delete",
            make_plan,
            removal_document,
            as_json=output.json,
            dry_run=dry_run,
            wait_lock=wait_lock,
        )
