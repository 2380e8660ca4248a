"""Verify the backups that a run has selected, each once, and the bases of some."""

from __future__ import annotations

import time
from contextlib import nullcontext, suppress
from functools import partial
from typing import TYPE_CHECKING

from msgspec import structs

from bkctl.commands.verify.run import Run, with_place
from bkctl.errors import UnknownFormatError
from bkctl.repository.catalog.adoption import unauthenticated_in
from bkctl.repository.catalog.latest import rotated_series
from bkctl.ui.terminal import log
from bkctl.ui.terminal.human import format_names
from bkctl.verify.level import Level

if TYPE_CHECKING:
    from bkctl.repository.catalog.entries.summary import BackupSummary
    from bkctl.storage.url import StorageSpec
    from bkctl.verify.against.comparison_plan import Against
    from bkctl.verify.result import Verification
    from bkctl.verify.verifier import Verifier


class BackupChecks:
    """The checks of the backups `names`, and of the backups `newest` with all their bases.

    `newest` are the backups that `latest` stands for. The first of them is also in `names`, and its
    JSON object includes the results of the rest. `is_alone` means that the run has one item only.
    """

    def __init__(
        self,
        run: Run,
        verifier: Verifier,
        spec: StorageSpec,
        names: list[str],
        newest: list[str],
        against: Against | None,
        *,
        is_alone: bool,
    ) -> None:
        self._run, self._verifier, self._spec = run, verifier, spec
        self._names, self._newest = dict.fromkeys(names), newest
        self._against, self._is_alone = against, is_alone
        self._chains = verifier.catalog.chains
        self._known = {each.name: each for each in verifier.catalog.backups}
        self._keyed = self._needing_key()
        # Without --all, nobody has asked for the chain that a key rotation has left behind.
        self._rotated = () if run.options.every else rotated_series(self._known.values())
        self._done: dict[str, tuple[Verification, dict[str, object]]] = {}

    def run(self) -> None:
        """Verify the backups, and add a JSON object for each of `names` to the run."""
        newest = self._newest
        for name in self._names:
            has_bases = name in newest or self._run.options.adopt
            document = self._with_chain(name) if has_bases else self._verified(name)
            if newest[1:] and name == newest[0]:
                document |= {"other_chains": list(map(self._with_chain, newest[1:]))}
            self._run.documents.append(document)

    def _ancestry(self, name: str) -> list[BackupSummary]:
        return list(self._chains.ancestry(self._known.get(name)))

    def _needing_key(self) -> set[str]:
        """Return the backups that the key must decrypt; of others, only the hashes are checked.

        These are the backups that were asked for by name, and the chain of `restore latest`.
        """
        options, names, newest = self._run.options, self._names, self._newest
        if options.every:
            with suppress(UnknownFormatError):  # The result of that backup says so.
                newest = self._verifier.newest(options.backups.store_id)
        elif options.adopt:
            return {each.name for name in names for each in self._ancestry(name)} | {*names}
        chain = [each.name for name in newest[:1] for each in self._ancestry(name)]
        if chain and self._chains.base_problem(self._known[newest[0]]):
            chain = newest[:1]  # The verification reports a base that has another key.
        return {*chain, *(() if options.every else names)}

    def _with_chain(self, name: str) -> dict[str, object]:
        """Verify a backup and its bases, and return its JSON object, which includes theirs."""
        bases = [each.name for each in self._ancestry(name)][:0:-1]
        document, backup = self._verified(name, bases), self._known.get(name)
        if backup is not None and self._chains.is_orphan(backup) and document["status"] == "ok":
            log.warning(
                "notice",
                f"backup {name} cannot be restored, because its base backup is missing; "
                "copy that backup back, or take a new full backup",
            )
        return document | ({"bases": list(map(self._verified, bases))} if bases else {})

    def _verified(self, name: str, bases: list[str] | None = None) -> dict[str, object]:
        """Verify a backup and print the result, unless that is done, and return its JSON object."""
        if name not in self._done:
            is_named, run = name in self._names, self._run
            against, needs_key = self._against if is_named else None, name in self._keyed
            check = partial(self._verifier.verify, against=against, needs_key=needs_key)
            found = run.attempt(self._verifier, name, check, is_alone=self._is_alone and is_named)
            without_hmac: list[str] = []
            if not found.is_removed:
                found = self._noting(name, self._recorded(name, found, bases), bases)
                without_hmac = unauthenticated_in(self._ancestry(name) if run.cipher else ())
            self._done[name] = found, run.report(found, without_hmac[::-1])
        return self._done[name][1]

    def _recorded(self, name: str, found: Verification, bases: list[str] | None) -> Verification:
        """Add the results of `bases` and of the row check to `found`, and record the outcome."""
        if bases is not None:
            hosts = self._verifier.workers.hosts
            with nullcontext() if hosts is None else hosts.place_set_aside():
                for base in bases:
                    self._verified(base)
            found = found.with_bases([self._done[base][0] for base in bases])
        if name in self._names or bases is not None:
            found = self._with_rows(found)
        self._verifier.record(found)
        return self._verifier.adopt(found)

    def _with_rows(self, found: Verification) -> Verification:
        run = self._run
        if run.options.level is not Level.ROWS or found.level is Level.SHA256 or found.log.times:
            return found
        from bkctl.commands.verify.rows import with_row_check

        started, work_dir = time.monotonic(), run.options.access.work_dir
        found = with_row_check(
            found, self._spec, run.cipher, run.listener(), self._verifier.workers, work_dir
        )
        seconds = round(found.seconds + time.monotonic() - started, 3)
        return structs.replace(found, seconds=seconds)

    def _noting(self, name: str, found: Verification, bases: list[str] | None) -> Verification:
        """Return `found` with what was not checked, and with the machines that read the files."""
        own = self._known.get(name)
        is_retired = own is not None and (own.facts.cluster_id, own.facts.series) in self._rotated
        found = _noting_shortfalls(found, None if is_retired else self._run.options.level)
        if name in self._names and bases is None:
            found = self._noting_bases(name, found)
        self._run.load_table_names(found, self._spec)
        return with_place(found, self._verifier.workers.hosts)

    def _noting_bases(self, name: str, found: Verification) -> Verification:
        """Return `found` with a note if this run does not verify all bases of the backup."""
        unread = [each for each in self._ancestry(name) if each.name not in self._names]
        if not unread or (found.differences is not None and not found.differences.alone):
            return found
        for each in unread:
            if each.is_complete and each.damage:
                message = f"an earlier check found that its base backup {each.name} is corrupt"
                advice = "replace it with a copy, or take a new full backup"
                log.warning("damaged_backup", f"{found.name}: {message}; {advice}", name=each.name)
        note = (
            f"the files of its base backups were not read ({format_names([e.name for e in unread])}"
            "); name them too, or verify latest"
        )
        return found.adding(notes=[note])


def _noting_shortfalls(found: Verification, asked: Level | None) -> Verification:
    """Return `found` with warnings if it lacks the `asked` level, or a part of its comparison."""
    reasons = []
    if found.level is Level.SHA256 and asked in (Level.DEEP, Level.ROWS):
        reasons.append("only its hashes were checked; to check its records, specify its key")
    if (compared := found.differences) is not None:
        if count := compared.since.changed + compared.since.gone:
            reasons.append(
                "keys whose old versions GC has removed were not compared with the store "
                f"({count:,}); run the comparison sooner after a backup"
            )
        if compared.alone:
            reasons.append(f"its base backups were not compared with the store: {compared.alone}")
    if found.replicas is not None and found.replicas.gaps:
        reasons.append(found.replicas.gaps)
    return found.adding(not_checked=reasons)
