"""Print and execute a removal plan, for `bkctl prune` and `bkctl delete`."""

from __future__ import annotations

from collections.abc import Callable, Collection
from contextlib import ExitStack
from typing import TYPE_CHECKING, Annotated, Any

from bkctl.commands.framework import declare as options
from bkctl.commands.runtime import command_reporting as tasks
from bkctl.commands.runtime.signals import Stop, stop_on_signal
from bkctl.errors import CancelledError, RepositoryLockedError
from bkctl.process import interrupts
from bkctl.ui.terminal import log

if TYPE_CHECKING:
    from bkctl.repository.locking.lock import RepositoryLock
    from bkctl.repository.retention.prune import PrunePlan
    from bkctl.storage.base import Storage

DryRun = Annotated[
    bool,
    options.option(
        "--dry-run", help="Show which backups would be removed and why, without removing them."
    ),
]

Planner = Callable[[], "PrunePlan"]
# Builds the JSON output from a plan and the removed backups' names (None in a dry run).
Document = Callable[["PrunePlan", "Collection[str] | None"], dict[str, Any]]


def remove(
    storage: Storage,
    command: str,
    make_plan: Planner,
    document: Document,
    *,
    as_json: bool,
    dry_run: bool,
    wait_lock: int | None,
) -> None:
    """Delete the backups that the function `make_plan` selects, and print which ones were deleted.

    The plan is built and executed while the repository lock is held. `command` is "prune" or
    "delete", and `document` is a function that builds the JSON output. A dry run only prints the
    plan, and does not lock the repository.
    """
    from bkctl.repository.locking.liveness import await_turn
    from bkctl.repository.locking.lock import repository_lock
    from bkctl.repository.retention.prune import check_is_repository, execute_plan
    from bkctl.ui.reports import prunes
    from bkctl.ui.terminal import output

    page = output.Page.of_stdout()

    def announced_plan() -> PrunePlan:
        plan = make_plan()
        for warning in prunes.warnings(plan):
            log.warning("damaged_backup", warning)
        if not as_json:
            prunes.print_plan(page, plan, dry_run=dry_run)
        return plan

    if dry_run:
        plan = announced_plan()
        if as_json:
            output.print_json(document(plan, None))
        return
    removed: list[str] = []
    storage.list_folders()  # fail on a mistyped path before the lock creates it
    if storage.is_br_snapshot(""):  # It takes no lock.
        check_is_repository(storage)
    with ExitStack() as stack:
        while True:
            try:
                stop = stack.enter_context(stop_on_signal())
                lock = stack.enter_context(
                    repository_lock(
                        storage,
                        command,
                        notify=options.notify,
                        wait=wait_lock or 0,
                        is_cancelled=stop.is_asked,
                    )
                )
                break
            except RepositoryLockedError as e:
                stack.close()
                if command != "prune" or not options.waits_for_turn(wait_lock):
                    raise
                await_turn(storage, e)
        plan = announced_plan()
        try:
            for decision in execute_plan(storage, plan, lambda: _check(lock, stop)):
                removed.append(decision.name)
                log.detail("removed", f"{decision.name}: removed", name=decision.name)
        finally:
            gone = [decision for decision in plan.removals if decision.name in removed]
            tasks.record_result(
                document(plan, removed),
                files=sum(decision.objects for decision in gone),
                size=sum(decision.size for decision in gone),
            )
            if as_json:
                output.print_json(document(plan, removed))
            else:
                prunes.print_outcome(page, plan, removed)


def _check(lock: RepositoryLock, stop: Stop) -> None:
    if stop.is_asked() and not interrupts.is_settled():
        raise CancelledError(stop.signum, "run bkctl prune to finish the removal")
    lock.check()
