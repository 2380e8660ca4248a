"""`bkctl prune`: removes old backups, and what dead runs left."""

from __future__ import annotations

import time
from collections.abc import Collection
from typing import TYPE_CHECKING, Annotated

from bkctl.commands.framework import declare as options
from bkctl.commands.framework.option_groups import OptionGroup
from bkctl.commands.options.encryption import Encryption
from bkctl.commands.options.output import Output
from bkctl.commands.options.output_files import GroupReadable
from bkctl.commands.options.repository import Backups, WaitLock
from bkctl.commands.parsing.sizes_durations import duration
from bkctl.commands.repo.removal_common import DryRun, remove, tell_removal
from bkctl.errors import UsageError

if TYPE_CHECKING:
    from bkctl.repository.retention.policy import RetentionPolicy
    from bkctl.repository.retention.prune import PrunePlan

HELP = """\
A backup stays if one of the options keeps it, or if one that stays builds on it: no chain is
broken. So does one that bkctl pin has pinned. Backups of different stores, modes and key ranges are
judged apart, by the UTC time at which they end; the newest of each always stays. Damaged ones, as
those of which files are missing, those whose base is missing and those that end in the future stay
too, until bkctl delete removes them; and what the storage keeps from deletion, until it does not.
With --store-id, only what is of that store goes.

A backup that br took is removed only in favor of backups that have all of its tables, unless a DDL
job shows that the missing tables were dropped. Only br's incremental backups and those of the
entire cluster contain DDL jobs; without them, add --assume-dropped. A br log backup is never
pruned.

A run that failed or was killed can be resumed, so what it left stays until nothing was written
there for --leftovers-after. What is neither bkctl's nor br's is never touched.

\b
Example:
  bkctl prune --storage local:///backups --keep-daily 7 --keep-weekly 5 --dry-run
  bkctl prune --storage 'gcs://bucket/backups' --keep-last 3 --keep-within 30d

\b
Exit codes: 0 pruned; 1 failed; 2 bad option, nothing was removed; 6 another
run holds the repository's lock; 129/130/143 interrupted. A prune that was cut off
leaves only whole backups; the next one does the rest.
"""


class Keep(OptionGroup, frozen=True):
    """What stays"""

    keep_last: Annotated[
        int | None, options.option("--keep-last", metavar="N", min=1, help="Keep the N newest.")
    ] = None
    keep_daily: Annotated[
        int | None,
        options.option(
            "--keep-daily", metavar="N", min=1, help="Keep the newest of each of the last N days."
        ),
    ] = None
    keep_weekly: Annotated[
        int | None,
        options.option(
            "--keep-weekly",
            metavar="N",
            min=1,
            help="Keep the newest of each of the last N ISO weeks.",
        ),
    ] = None
    keep_monthly: Annotated[
        int | None,
        options.option(
            "--keep-monthly",
            metavar="N",
            min=1,
            help="Keep the newest of each of the last N months.",
        ),
    ] = None
    keep_within: Annotated[
        str | None,
        options.option(
            "--keep-within",
            metavar="SPAN",
            help="Keep all that ended within SPAN (30d, 36h; s, m, h, d, w) of the newest.",
        ),
    ] = None
    keep_tag: Annotated[
        list[str] | None,
        options.option(
            "--keep-tag", metavar="TAG", help="Keep all that have this tag (bkctl tag); repeatable."
        ),
    ] = None

    def policy(self) -> RetentionPolicy:
        """What they say together; UsageError where that is nothing."""
        from bkctl.repository.backup_dir.pins_tags import check_tag
        from bkctl.repository.retention.policy import RetentionPolicy

        within = self.keep_within
        policy = RetentionPolicy(
            last=self.keep_last or 0,
            daily=self.keep_daily or 0,
            weekly=self.keep_weekly or 0,
            monthly=self.keep_monthly or 0,
            within=None if within is None else duration("--keep-within", within),
            tags=tuple(self.keep_tag or ()),
        )
        if policy.is_empty:
            raise UsageError("nothing says what to keep; give --keep-last or another --keep option")
        for tag in policy.tags:
            check_tag(tag)  # "a,b" is on no backup, and would keep none
        return policy


LeftoversAfter = Annotated[
    str,
    options.option(
        "--leftovers-after",
        metavar="SPAN",
        help="Remove unfinished runs after SPAN without change; until then --resume can use them.",
    ),
]
AssumeDropped = Annotated[
    bool,
    options.option(
        "--assume-dropped",
        help="Treat a table as dropped if a newer br backup has its database but not the table.",
    ),
]


def prune(
    *,
    backups: Backups,
    keep: Keep,
    leftovers_after: LeftoversAfter = "7d",
    assume_dropped: AssumeDropped = False,
    dry_run: DryRun = False,
    wait_lock: WaitLock = None,
    group_readable: GroupReadable = False,
    encryption: Encryption,
    output: Output,
) -> None:
    """Remove old backups and leftovers."""
    from bkctl.repository.retention.prune import plan_prune
    from bkctl.ui.reports.prunes import prune_document

    policy = keep.policy()
    after = duration("--leftovers-after", leftovers_after)

    def document(plan: PrunePlan, removed: Collection[str] | None) -> dict[str, object]:
        return prune_document(plan, policy, after, removed)

    with backups.open(encryption.optional_cipher()) as storage:

        def make_plan() -> PrunePlan:
            return plan_prune(
                storage,
                policy,
                after,
                time.time(),
                store_id=backups.store_id,
                assume_dropped=assume_dropped,
            )

        if dry_run:
            tell_removal(make_plan, document, as_json=output.json)
        else:
            remove(storage, "prune", make_plan, document, as_json=output.json, wait_lock=wait_lock)
