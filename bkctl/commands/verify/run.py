"""Run the checks of one `bkctl verify`, print each result, and exit with the worst."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec import structs

from bkctl.commands.framework.declare import notify
from bkctl.commands.options.source.region_map import naming_region_map
from bkctl.commands.runtime import command_reporting as tasks
from bkctl.commands.runtime.job_count import with_job_count_notice
from bkctl.commands.runtime.table_names import load_table_names
from bkctl.commands.runtime.verdict import current_verdict
from bkctl.commands.verify.options import VerifyOptions
from bkctl.commands.verify.stores import ComparedStores
from bkctl.errors import BkctlError, CancelledError
from bkctl.ui.terminal import log
from bkctl.ui.terminal.output import Page, print_json
from bkctl.verdict.decision import is_doubt
from bkctl.verdict.notice import Message, Notice
from bkctl.verdict.outcome import OK

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from bkctl.codec.encryption.cipher import Cipher
    from bkctl.process.events import Listener
    from bkctl.remote.topology.backup_hosts import BackupHosts
    from bkctl.storage.url import StorageSpec
    from bkctl.verify.result import Verification
    from bkctl.verify.verifier import Verifier

_DAMAGE_HINT = (
    "take a new full backup, and check the storage; to save what can still be read, use bkctl "
    "export --skip-damaged"
)
LOG_IS_LOCAL = "the hosts do not check the files of a log"


def notify_or_doubt(message: Message) -> None:
    """Print a message, or pass it to the verdict if it is a doubt."""
    if isinstance(message, Notice) and is_doubt(message):
        current_verdict().admit([message])
    else:
        notify(message)


class Run:
    """One run of `bkctl verify`, which prints each backup's result, and then a final outcome.

    `found` has the results so far, and `documents` the JSON objects of those that were asked for.
    """

    def __init__(
        self, options: VerifyOptions, stores: ComparedStores, cipher: Cipher | None
    ) -> None:
        self.options, self.stores, self.cipher = options, stores, cipher
        self.found: list[Verification] = []
        self.documents: list[dict[str, object]] = []

    def attempt(
        self,
        verifier: Verifier,
        name: str,
        check: Callable[[str, Listener], Verification],
        *,
        is_alone: bool,
    ) -> Verification:
        """Return the result of `check`, unless a failure comes from a concurrent deletion.

        An error becomes a result too, unless there is nothing else to verify (`is_alone`).
        """
        from bkctl.verify.result import Verification, failed_verification

        level = self.options.level
        try:
            with naming_region_map(self.stores.region_map):
                found = check(name, self.listener())
        except CancelledError:
            raise
        except BkctlError as e:
            if is_alone and not verifier.was_removed(name):
                raise
            found = failed_verification(name, level, e)
        if (found.damages or found.errors) and verifier.was_removed(name):
            return Verification(name, level, is_removed=True)
        return found

    def add(self, found: Verification) -> None:
        """Record one backup's verification result, and print it unless the output is JSON."""
        self.documents.append(self.report(found))

    def report(self, found: Verification, without_hmac: Sequence[str] = ()) -> dict[str, object]:
        """Print a result, and return its JSON object. It rests on the `without_hmac` backups."""
        from bkctl.repository.catalog.adoption import describe_unauthenticated
        from bkctl.ui.reports.verifications import print_verification, verification_document

        self.found.append(found)
        for each in found.not_checked:
            log.warning("not_checked", f"{found.name}: {each}", name=found.name)
        if not self.options.output.json:
            print_verification(page := Page.of_stdout(), found)
            if without_hmac:
                page.line(f"  {describe_unauthenticated(without_hmac)}")
        return verification_document(found) | (
            {"unauthenticated": without_hmac} if without_hmac else {}
        )

    def finish(self, *, is_list: bool) -> None:
        """Record the outcome, which is that of the worst result, and print the JSON output."""
        from bkctl.verify.result import exit_code

        code = exit_code(self.found, allows_removed=self.options.every)
        outcome = current_verdict().finish(OK.ending_with(code))
        if outcome.code and all(each["status"] == OK.status for each in self.documents):
            # A doubt about the run belongs to the results whose comparison was cut short, if any.
            unchecked = [each for each in self.documents if each.get("not_compared")]
            for each in unchecked or self.documents:
                each["status"] = outcome.status
        document = self.documents if is_list else self.documents[0]
        name = str(self.documents[0]["name"]) if len(self.documents) == 1 else ""
        _record_outcome(self.found, document, name)
        if self.options.output.json:
            print_json(document)

    def listener(self) -> Listener:
        """Return the progress display for one check."""
        from bkctl.ui.progress.listeners import make_listener

        return with_job_count_notice(make_listener(self.options.progress.value), self.options.jobs)

    def load_table_names(self, found: Verification, spec: StorageSpec) -> None:
        """Load the backup's table names, if the output of the result `found` needs them."""
        missing = found.missing
        has_rows = found.damaged_keys or missing.lost or missing.uncertain
        has_keys = found.status != "ok" or missing.holes or missing.uncovered
        if has_rows or (has_keys and not self.options.output.json):
            load_table_names(spec, found.name, self.cipher)


def with_place(found: Verification, hosts: BackupHosts | None) -> Verification:
    """Return the result `found` with the machines that read the files, if `hosts` is set."""
    if hosts is None:
        return found
    if found.log.times is not None and found.checked_bytes:
        hosts.note_local_work(LOG_IS_LOCAL)
    return structs.replace(found, read_on=hosts.take_place())


def _record_outcome(found: list[Verification], document: object, name: str) -> None:
    """Log each backup's verification result, and record the totals for hooks and the metrics file.

    `document` is the command's JSON output.
    """
    from bkctl.ui.reports.verifications import failures, finding_counts

    for each in found:
        fields = {"name": each.name, "status": each.status, "files": each.files}
        log.detail(
            "verified",
            f"{each.name}: {each.status}",
            "info" if each.status in ("ok", "removed") else "error",
            **fields,
            damages=len(each.damages),
            bytes_read=each.checked_bytes,
            seconds=each.seconds,
        )
    if any(each.status == "damaged" for each in found):
        log.info("notice", _DAMAGE_HINT)
    compared = [comparison for each in found for comparison in each.log.comparisons]
    tasks.record_result(
        document,
        name=name,
        files=sum(each.files for each in found),
        size=sum(each.checked_bytes for each in found),
        errors=(failure for each in found for failure in failures(each)),
        gauges={"last_run_log_comparisons": sum(each.is_complete for each in compared)},
        findings=(counted for each in found for counted in finding_counts(each)),
    )
