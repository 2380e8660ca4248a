"""`bkctl prune`: removes old backups, and unfinished backups left by failed runs."""

from __future__ import annotations

import time
from collections.abc import Collection
from typing import TYPE_CHECKING, Annotated

from bkctl.codec.text.duration import parse_retention
from bkctl.commands.framework import declare as options
from bkctl.commands.framework.option_groups import OptionGroup
from bkctl.commands.options.reporting.output import Output
from bkctl.commands.options.stored.encryption import Encryption
from bkctl.commands.options.stored.output_files import GroupReadable
from bkctl.commands.options.stored.repository import Backups, WaitOthers
from bkctl.commands.parsing.sizes_durations import duration, naming_option
from bkctl.commands.repo.removal_common import DryRun, remove
from bkctl.errors import UsageError

if TYPE_CHECKING:
    from bkctl.repository.retention.policy import RetentionPolicy
    from bkctl.repository.retention.prune import PrunePlan

HELP = """\
A backup is kept if a --keep option selects it, if it is pinned, or if a kept backup depends on it,
so no backup chain is broken. Backups of different stores, modes and key ranges are evaluated
separately, by their end time in UTC; the newest of each group is always kept. Backups with
corrupt metadata, missing files, no base backup or an end in the future are kept until bkctl delete
removes them. Backups under the storage's object lock are kept until it expires. With --store-id,
only that store's backups are removed. A chain in which bkctl verify has found corrupt files expires
as usual, but takes no place from an intact one.

A backup that br took is removed only in favor of backups that have all of its tables, unless a DDL
job shows that the missing tables were dropped. Only br's incremental backups and those of the
entire cluster contain DDL jobs; without them, add --assume-dropped. A br log backup, a backup
in br's repository layout, and one whose format is too new are never pruned.

A failed or killed run can be resumed, so its files are kept until they have been unchanged for
--leftovers-after. Files that neither bkctl nor br wrote are never touched.

\b
Example:
  bkctl prune --storage local:///backups --keep-daily 7 --keep-weekly 5 --dry-run
  bkctl prune --storage 'gcs://bucket/backups' --keep-last 3 --keep-within 30d

\b
Exit codes: 0 pruned; 1 failure; 2 invalid option, nothing was removed;
6 another run holds the repository lock; 129/130/143 interrupted. An interrupted
prune leaves only valid backups, and the next prune finishes it.
"""


class Keep(OptionGroup, frozen=True):
    """Retention rules

    The --keep-* options, which select the backups that `bkctl prune` keeps.
    """

    keep_last: Annotated[
        int | None,
        options.option("--keep-last", metavar="N", min=1, help="Keep the N newest backups."),
    ] = None
    keep_daily: Annotated[
        int | None,
        options.option(
            "--keep-daily",
            metavar="N",
            min=1,
            help="Keep the newest backup of each day, for the last N days that have a backup.",
        ),
    ] = None
    keep_weekly: Annotated[
        int | None,
        options.option(
            "--keep-weekly",
            metavar="N",
            min=1,
            help=(
                "Keep the newest backup of each ISO week, for the last N weeks that have a backup."
            ),
        ),
    ] = None
    keep_monthly: Annotated[
        int | None,
        options.option(
            "--keep-monthly",
            metavar="N",
            min=1,
            help=(
                "Keep the newest backup of each month, for the last N months that have a backup."
            ),
        ),
    ] = None
    keep_within: Annotated[
        str | None,
        options.option(
            "--keep-within",
            metavar="SPAN",
            help=(
                "Keep all backups within this time span before the newest backup, such as 30d. "
                "Units: s, min, h, d, w, mo (31 days), y (366 days). Unlike in restic, m is "
                "minutes."
            ),
        ),
    ] = None
    keep_tag: Annotated[
        list[str] | None,
        options.option(
            "--keep-tag",
            metavar="TAG",
            help="Keep all backups that have this tag (repeatable). See bkctl tag.",
        ),
    ] = None

    def policy(self) -> RetentionPolicy:
        """Build the retention policy, or raise UsageError if no --keep option is set."""
        from bkctl.repository.backup_dir.pins_tags import check_tag
        from bkctl.repository.retention.policy import RetentionPolicy

        text = self.keep_within
        with naming_option("--keep-within"):
            within, within_months = (None, None) if text is None else parse_retention(text)
        policy = RetentionPolicy(
            last=self.keep_last or 0,
            daily=self.keep_daily or 0,
            weekly=self.keep_weekly or 0,
            monthly=self.keep_monthly or 0,
            within=within,
            within_months=within_months,
            tags=tuple(self.keep_tag or ()),
        )
        if policy.is_empty:
            raise UsageError(
                "cannot prune without a retention rule; specify --keep-last or another "
                "--keep option"
            )
        for tag in policy.tags:
            check_tag(tag)  # an invalid tag such as "a,b" would silently keep nothing
        return policy


LeftoversAfter = Annotated[
    str,
    options.option(
        "--leftovers-after",
        metavar="SPAN",
        help=(
            "Remove unfinished backups that have not changed for this long. Until then, they "
            "can be resumed."
        ),
    ),
]
AssumeDropped = Annotated[
    bool,
    options.option(
        "--assume-dropped",
        help=(
            "Assume that a table was dropped if a newer br backup has its database but not the "
            "table. This lets prune remove older br backups that it would otherwise keep for "
            "that table."
        ),
    ),
]


def prune(
    *,
    backups: Backups,
    keep: Keep,
    leftovers_after: LeftoversAfter = "7d",
    assume_dropped: AssumeDropped = False,
    dry_run: DryRun = False,
    wait_lock: WaitOthers = None,
    group_readable: GroupReadable = False,
    encryption: Encryption,
    output: Output,
) -> None:
    """Run `bkctl prune`: remove the backups that no --keep option retains, and abandoned unfinished
    backups.
    """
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

        remove(
            storage,
            "prune",
            make_plan,
            document,
            as_json=output.json,
            dry_run=dry_run,
            wait_lock=wait_lock,
        )
