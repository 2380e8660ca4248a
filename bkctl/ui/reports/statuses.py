"""Show the health of a repository as text, as JSON and as warnings."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from msgspec import Struct

from bkctl.codec.text.size import format_size
from bkctl.codec.tso import physical_ms, to_datetime
from bkctl.repository.backup_dir.recovery_point import UNKNOWN_TIME
from bkctl.repository.catalog.checks import FindingKind, OpenFinding
from bkctl.repository.catalog.entries.summary import BackupFacts
from bkctl.repository.catalog.logs.log_comparisons import Extent, LastComparison
from bkctl.repository.catalog.logs.log_truncation import Truncation
from bkctl.repository.catalog.restorability.health import (
    ChainHealth,
    Condition,
    LogHealth,
    Problem,
    Verified,
)
from bkctl.ui.terminal import redaction
from bkctl.ui.terminal.human import format_count, format_duration, format_share
from bkctl.ui.terminal.output import Page
from bkctl.ui.terminal.shell import shell_command

_MAX_SHOWN = 3
_WORST_FIRST = (
    Condition.DAMAGED,
    Condition.WRONG_KEY,
    Condition.INCOMPLETE,
    Condition.INCONSISTENT,
    Condition.AMBIGUOUS,
    Condition.STALE,
)
_REMEDIES = {
    Condition.WRONG_KEY: "find the key of these backups; if it is lost, back up with --overrule "
    "lost-key",
    Condition.INCOMPLETE: "take a backup of all stores with their Raft logs, if you have them",
    Condition.AMBIGUOUS: "give each backup job its own repository, or check each store with "
    "--store-id",
}


class RepositoryStatus(Struct, frozen=True):
    """The health of the repository at `url`, at the Unix time `now`.

    `arguments` are options, such as the key file, to add to suggested commands that read backups.
    `truncations` are the parts of log backups that no backup needs.
    """

    url: str
    chains: list[ChainHealth]
    log: LogHealth | None
    now: float
    arguments: tuple[str, ...] = ()
    truncations: tuple[Truncation, ...] = ()

    @property
    def condition(self) -> Condition:
        """The worst condition found in the repository, which is stale if it has no backups."""
        found = {each.condition for each in self.chains} or {Condition.STALE}
        if self.log is not None:
            found.add(self.log.condition(self.chains, self.now))
        return next((each for each in _WORST_FIRST if each in found), Condition.OK)


def status_document(status: RepositoryStatus) -> dict[str, object]:
    """Return the JSON document that `status --json` prints."""
    log = status.log
    return {
        "storage": status.url,
        "status": status.condition.value,
        "chains": [_chain_document(status, each) for each in status.chains],
        "log": log
        and {
            "storage": log.url,
            "status": log.condition(status.chains, status.now).value,
            "start_ts": log.range.start_ts,
            "end_ts": log.range.end_ts,
            "verified": _verified_document(log.verified),
            "compared": log.compared
            and {
                "extent": log.compared.extent.value,
                "time": log.compared.at,
                "end_ts": log.compared.end_ts or None,
            },
            "findings": list(map(_finding_document, log.findings)),
            "gaps": list(map(redaction.text, log.gaps)),
        },
        "log_truncations": [
            {
                "storage": each.log.display,
                "until_ts": each.until_ts,
                "command": each.command,
                "clean_up_command": each.clean_up_command,
            }
            for each in status.truncations
        ],
    }


def _chain_document(status: RepositoryStatus, chain: ChainHealth) -> dict[str, object]:
    facts, times = chain.newest.facts, status.log and chain.times_with(status.log)
    advice, command = _next_step(status, chain)
    return {
        "status": chain.condition.value,
        "cluster_id": facts.cluster_id,
        "store_id": facts.store_id,
        "mode": facts.mode,
        "scope": redaction.text(facts.scope.describe()),
        "newest": chain.newest.name,
        "key_fingerprint": chain.newest.key_check or None,
        "restorable": [
            {"name": e.name, "end_ts": e.facts.end_ts, "key_fingerprint": e.key_check or None}
            for e in chain.restorable
        ],
        "with_log": times and {"start_ts": times.start_ts, "end_ts": times.end_ts},
        "age_seconds": None if chain.age is None else round(chain.age),
        "running_since": chain.running_since or None,
        "restore": {"backups": [each.name for each in chain.chain], "size": chain.size},
        "verified": _verified_document(chain.verified),
        "confirmed": [
            {"name": e.name, "share": e.facts.confirmed, "changes_share": e.facts.confirmed_changes}
            for e in chain.chain
        ],
        "findings": [
            {"backup": e.backup or None, "current": e.is_current, **_finding_document(e.finding)}
            for e in chain.problems
        ],
        "warnings": list(map(redaction.text, chain.warnings)),
        "next": {"advice": advice, "command": command or None},
    }


def _verified_document(verified: Verified | None) -> dict[str, object] | None:
    if verified is None:
        return None
    return {"name": verified.name, "level": verified.level, "time": verified.at}


def _finding_document(finding: OpenFinding) -> dict[str, object]:
    message = redaction.text(finding.message)
    return {"kind": finding.kind.value, "message": message, "time": finding.found_at or None}


def status_gauges(status: RepositoryStatus) -> dict[str, float]:
    """Return the Prometheus gauges of `bkctl status`, by name.

    The restorable and verified times are the oldest among the backup chains that are not archived.
    """
    active = [each for each in status.chains if each.condition is not Condition.ARCHIVED]
    ends = (0 if each.age is None else status.now - each.age for each in active)
    checks = (each.verified.at if each.verified else 0 for each in active)
    log_end_ms = physical_ms(status.log.range.end_ts) if status.log else 0
    return {
        "chains": len(status.chains),
        "unhealthy_chains": sum(each.condition is not Condition.OK for each in active),
        "restorable_timestamp_seconds": min(ends, default=0),
        "verified_timestamp_seconds": min(checks, default=0),
        "confirmed_ratio": min((each.newest.facts.confirmed for each in active), default=0),
        "log_timestamp_seconds": log_end_ms / 1000,
    }


def status_warnings(status: RepositoryStatus) -> Iterator[str]:
    """Yield a warning for each repository problem that needs an operator's attention."""
    if not status.chains:
        yield f"{status.url}: there is no published backup; check the URL and the schedule"
    for chain in status.chains:
        yield from (f"{_title(chain)}: {each}" for each in chain.warnings)
        # A recorded finding in an earlier backup was reported by the check that found it.
        urgent = [each for each in chain.problems if each.is_current or not each.finding.found_at]
        yield from map(_describe, urgent[:_MAX_SHOWN])
    if (log := status.log) is None:
        return
    if log.findings:
        step = "Check the task with br log status" if log.range.lacks_checkpoint else ""
        yield f"the log backup is corrupt: {log.findings[0].message}. {step or 'Take a backup now'}"
    elif not log.has_base(status.chains, status.now):
        yield (
            "the log cannot be restored, because no intact backup of its cluster ends in it; take "
            "a backup now"
        )
    for each in log.gaps[:_MAX_SHOWN]:
        yield f"a restore of the log's end is refused or may lack rows: {each}"
    if log.compared and log.compared.extent is Extent.INCOMPLETE:
        yield (
            "verify did not finish comparing the log with the backups, so lost commits may go "
            "unnoticed; run it again, and remove the cause that it names"
        )
    if log.obstacle:
        yield f"cannot check that the log's end can be restored: {log.obstacle}"
    yield from filter(None, [log.range.stall_warning(status.now)])


def print_status(page: Page, status: RepositoryStatus) -> None:
    """Print the health of each backup chain in the repository, and of the log backup."""
    page.line(f"{status.url}: {status.condition.value if status.chains else 'no backups'}")
    for chain in status.chains:
        page.line("")
        page.line(f"{page.bold(_title(chain))}: {chain.condition.value}")
        for label, text in _chain_lines(status, chain):
            page.line(f"  {label:<11} {text}")
    if (log := status.log) is not None:
        page.line("")
        page.line(
            f"{page.bold(f'log {log.url}')}: {log.condition(status.chains, status.now).value}"
        )
        page.line(f"  covers      {_time(log.range.start_ts)} to {_time(log.range.end_ts)}")
        page.line(f"  verified    {_verified_text(log.verified, status.now)}")
        page.line(f"  compared    {_compared_text(log.compared, status.now)}")
        for each in log.findings[:_MAX_SHOWN]:
            page.line(f"  finding     {each.message}")
        for gap in log.gaps[:_MAX_SHOWN]:
            page.line(f"  gap         {gap}")
        if log.gaps:
            page.line("  next        take a backup now, which has the missing data")
    for each_log in status.truncations:
        page.line("")
        page.line(
            f"No backup here needs the log before {_time(each_log.until_ts)}. Unless an older "
            "backup elsewhere does, remove that part:"
        )
        page.line(f"  {each_log.command}")
        page.line("Then, with br 8.5.5 or later, remove the files of restores and compactions too:")
        page.line(f"  {each_log.clean_up_command}")


def _chain_lines(status: RepositoryStatus, chain: ChainHealth) -> Iterator[tuple[str, str]]:
    if chain.chain:
        first, last = chain.restorable[0], chain.chain[-1]
        ends = dict.fromkeys(_time(e.facts.end_ts) for e in (first, last) if e.facts.end_ts)
        count = format_count(len(chain.restorable), "backup")
        yield "restorable", f"{count}, as of {' to '.join(ends)}" if ends else count
        age = "of unknown age" if chain.age is None else f"{format_duration(chain.age)} old"
        yield "newest", f"{last.name}, {age}"
        if last.facts.stopped:
            yield "", "the stores were stopped; no write that they had acknowledged is missing"
        elif UNKNOWN_TIME < last.facts.reach < (last.facts.end_ts or 0):
            yield "", f"the backup is known to have all writes up to {_time(last.facts.reach)}"
        yield (
            "restore",
            f"{format_size(chain.size)} from {format_count(len(chain.chain), 'backup')}",
        )
        up_to = f", up to {chain.verified.name}" if chain.verified else ""
        yield "verified", _verified_text(chain.verified, status.now) + up_to
        yield "confirmed", _confirmed_text([each.facts for each in chain.chain])
    else:
        yield "restorable", "no complete backup"
    keys = Counter(each.key_check for each in reversed(chain.restorable) if each.key_check)
    for key, backups in keys.items():
        yield "key", f"fingerprint {key}, for {format_count(backups, 'backup')}"
    if chain.running_since:
        yield "running", f"a backup, since {chain.running_since}"
    if status.log is not None:
        times = chain.times_with(status.log)
        span = times and f"from {_time(times.start_ts)} to {_time(times.end_ts)}"
        is_ahead = chain.is_ahead_of(status.log, status.now)
        why = ", until the log's checkpoint reaches the backup" if is_ahead else ""
        yield "with log", span or f"no further time{why}"
        if span:
            yield "", "except for indexes and rows that were ingested after the preceding backup"
    yield from (("warning", each) for each in chain.warnings)
    problems = sorted(chain.problems, key=lambda each: not each.is_current)
    yield from (("finding", _describe(each)) for each in problems[:_MAX_SHOWN])
    if len(problems) > _MAX_SHOWN:
        yield "", f"and {len(problems) - _MAX_SHOWN:,} more (see --json)"
    advice, command = _next_step(status, chain)
    yield "next", f"{advice}:" if command else advice
    if command:
        yield "", command


def _next_step(status: RepositoryStatus, chain: ChainHealth) -> tuple[str, str]:
    """Return (what the operator should do next about a backup chain, shell command or "")."""

    def command(verb: str, name: str, *options: str) -> str:
        reading = () if verb == "pin" else status.arguments
        return shell_command([verb, name, "--storage", status.url, *options, *reading])

    name = chain.newest.name
    current = {each.finding.kind: each.backup for each in chain.problems if each.is_current}
    if chain.is_unfounded:
        return "take a full backup, and schedule --incremental instead of --start-ts", ""
    if FindingKind.ACCESS in current and FindingKind.FILES not in current:
        advice = "take a full backup; or make the files readable, and then check them"
        return advice, command("verify", current[FindingKind.ACCESS])
    if chain.condition is Condition.DAMAGED:
        advice = "run the scheduled backup now, which avoids the damage; to see what is affected"
        return advice, command("verify", current.get(FindingKind.FILES, name))
    if chain.condition in _REMEDIES:
        return _REMEDIES[chain.condition], ""
    if FindingKind.REPLICAS in current:
        return "run bkctl doctor on the cluster, and remove the store that it names", ""
    if FindingKind.ROWS in current:
        return "list the inconsistent tables", command("verify", name, "--level", "rows")
    if current:
        return "run the scheduled backup now, and repeat the check that failed", ""
    if chain.condition is Condition.STALE:
        if chain.running_since:
            return "let the running backup finish, and find out why it is late", ""
        if chain is status.chains[0]:
            return "find the cause of the warning, and run the scheduled backup", ""
        return "run the scheduled backup now; or, if that job has ended", command("pin", name)
    if chain.verified is None:
        verify = ["verify", "--storage", status.url, "--level", "deep", *status.arguments]
        return "verify the files", shell_command(verify)
    return "nothing; to test a restore", command("restore", name, "--to", "restored")


def _title(chain: ChainHealth) -> str:
    facts = chain.newest.facts
    cluster = f"cluster {facts.cluster_id}" if facts.cluster_id else "an unknown cluster"
    source = f"store {facts.store_id} of {cluster}" if facts.store_id else cluster
    source = f"a clone of {source}" if chain.newest.is_clone else source
    raw = ", RawKV" if facts.mode == "raw" else ""
    return redaction.text(f"{source}{raw}, {facts.scope.describe()}")


def _describe(problem: Problem) -> str:
    message = problem.finding.message
    return f"backup {problem.backup}: {message}" if problem.backup else message


def _verified_text(verified: Verified | None, now: float) -> str:
    if verified is None:
        return "never"
    return f"{format_duration(max(0, now - verified.at))} ago at level {verified.level}"


def _compared_text(last: LastComparison | None, now: float) -> str:
    if last is None:
        return "no record"
    ago = f"{format_duration(max(0, now - last.at))} ago"
    return {
        Extent.COMPLETE: f"{ago}, up to {_time(last.end_ts)}" if last.end_ts else ago,
        Extent.INCOMPLETE: f"no: it was skipped or cut short {ago}",
        Extent.NO_BACKUPS: f"no: it lacked the backups {ago}",
    }[last.extent]


def _confirmed_text(chain: list[BackupFacts]) -> str:
    if not any(each.confirmed or each.confirmed_changes for each in chain):
        return "nothing by TiKV's checksums"
    text, newest = f"by TiKV: {format_share(chain[0].confirmed)} of the full backup", chain[-1]
    if newest.confirmed_changes is not None:
        return f"{text}, {format_share(newest.confirmed_changes)} of the newest backup's changes"
    if len(chain) > 1:
        return f"{text}, {format_share(newest.confirmed)} of the chain with the newest"
    return text


def _time(ts: int) -> str:
    return f"{to_datetime(ts):%Y-%m-%dT%H:%M:%S}.{physical_ms(ts) % 1000:03d}Z"
