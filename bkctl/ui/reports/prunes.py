"""Format the plan and result of `bkctl prune` as text and as JSON."""

from __future__ import annotations

from collections.abc import Collection, Iterator

from msgspec.structs import asdict

from bkctl.codec.text.size import format_size
from bkctl.codec.tso import format_ts
from bkctl.repository.retention.policy import RetentionGroup, RetentionPolicy, time_of
from bkctl.repository.retention.prune import DirectoryKind, PruneDecision, PrunePlan
from bkctl.ui.terminal import redaction
from bkctl.ui.terminal.human import format_count
from bkctl.ui.terminal.output import Page
from bkctl.ui.terminal.redaction import key_in_hex
from bkctl.user_data import private

_BACKUPS = (DirectoryKind.BACKUP, DirectoryKind.DAMAGED)
_RUNS = (DirectoryKind.LEFTOVER, DirectoryKind.HALF_DELETED)


def prune_document(
    plan: PrunePlan, policy: RetentionPolicy, leftovers_after: int, removed: Collection[str] | None
) -> dict[str, object]:
    """Return the JSON document that `prune --json` prints.

    `removed` holds the names of the deleted directories, or is None in a dry run.
    """
    rules = {name: value for name, value in asdict(policy).items() if name != "within_months"}
    return {
        **removal_document(plan, removed),
        "policy": {**rules, "leftovers_after": leftovers_after},
        "untouched": [decision.name for decision in plan.of(DirectoryKind.OTHER)],
    }


def removal_document(plan: PrunePlan, removed: Collection[str] | None) -> dict[str, object]:
    """Return a JSON document that says which backups are kept and which are removed.

    Unfinished backups are included. `removed` holds the names of the deleted directories, or is
    None in a dry run.
    """
    return {
        "storage": plan.url,
        "dry_run": removed is None,
        "backups": [
            {
                **_document(decision, removed),
                "state": decision.backup.state.value,
                "kind": decision.backup.facts.kind or None,
                "start_ts": decision.backup.facts.start_ts,
                "end_ts": decision.backup.facts.end_ts,
            }
            for decision in plan.of(*_BACKUPS)
        ],
        "leftovers": [
            {**_document(decision, removed), "kind": decision.kind.value}
            for decision in plan.of(*_RUNS)
        ],
        "freed": _freed(plan, removed),
    }


def _document(decision: PruneDecision, removed: Collection[str] | None) -> dict[str, object]:
    return {
        "name": decision.name,
        "action": "keep" if decision.is_kept else "remove",
        "done": decision.is_kept or decision.name in (removed or ()),
        "reasons": list(decision.reasons),
        "objects": decision.objects,
        "size": decision.size,
        "other_files": decision.other_files,
    }


def _freed(plan: PrunePlan, removed: Collection[str] | None) -> dict[str, int]:
    removals = [d for d in plan.removals if removed is None or d.name in removed]
    return {
        "backups": sum(decision.kind in _BACKUPS for decision in removals),
        "leftovers": sum(decision.kind in _RUNS for decision in removals),
        "objects": sum(decision.objects for decision in removals),
        "size": sum(decision.size for decision in removals),
    }


def print_plan(page: Page, plan: PrunePlan, *, dry_run: bool) -> None:
    """Print whether `bkctl prune` keeps or removes each directory of the repository, and why."""
    if not plan.decisions:
        page.line(f"{plan.url}: no backups")
        return
    width = max(len(decision.name) for decision in plan.decisions)
    for title, decisions in _sections(plan):
        page.line(page.bold(title))
        for decision in decisions:
            verb = "keep" if decision.is_kept else "remove"
            size = format_size(decision.size)
            line = f"  {verb:<6}  {decision.name:<{width}}  {_about(decision)}  {size:>10}"
            why = "; ".join(decision.reasons)
            if decision.other_files:
                others = format_count(decision.other_files, "other file")
                why += f"; the directory is kept because it contains {others}"
            if len(line) + 2 + len(redaction.text(why)) <= page.width:
                page.line(f"{line}  {why}")
            else:
                page.line(line)
                page.line(page.dim(f"          {why}"))
    if dry_run:
        page.line(_totals(plan, None))


def print_outcome(page: Page, plan: PrunePlan, removed: Collection[str]) -> None:
    """Print the number and size of the backups and objects that were removed."""
    if plan.decisions:
        page.line(_totals(plan, removed))


def warnings(plan: PrunePlan) -> Iterator[str]:
    """Yield the warnings that `bkctl prune` shows, including one per corrupt
    backup that it keeps.
    """
    yield from plan.warnings
    yield from dict.fromkeys(decision.warning for decision in plan.decisions if decision.warning)
    for decision in plan.of(DirectoryKind.DAMAGED):
        if not decision.is_kept:
            continue
        yield f"backup {decision.name} is {decision.reasons[0]}. Remove it with bkctl delete"


def _sections(plan: PrunePlan) -> Iterator[tuple[str, list[PruneDecision]]]:
    groups: dict[RetentionGroup, list[PruneDecision]] = {}
    for decision in plan.of(*_BACKUPS):
        groups.setdefault(RetentionGroup.of(decision.backup), []).append(decision)
    for group, decisions in groups.items():
        yield _title(group), decisions
    for title, kinds in (("unfinished", _RUNS), ("not created by bkctl", (DirectoryKind.OTHER,))):
        if found := list(plan.of(*kinds)):
            yield title, found


def _title(group: RetentionGroup) -> str:
    if group.br_scope:
        what = "the entire" if group.br_scope == "cluster" else "selected databases of"
        return f"br backups of {what} cluster {group.cluster_id or '?'}"
    if group.mode == "log":
        return f"br log backups of cluster {group.cluster_id or '?'}"
    cluster = f"cluster {group.cluster_id}" if group.cluster_id else "an unknown cluster"
    whose = f"store {group.store_id} of {cluster}" if group.store_id else cluster
    whose = f"a clone of {whose}" if group.is_clone else whose
    window = group.window
    keys = ""
    if window is not None and (window.start_key or window.end_key):
        start, end = key_in_hex(window.start_key), key_in_hex(window.end_key)
        keys = f", keys {start or '(start)'} to {end or '(end)'}"
    cf = f" ({group.cf})" if group.cf else ""
    tables = f", tables that fit {private(group.tables)}" if group.tables else ""
    return f"{group.mode or 'unknown'}{cf} backups of {whose}{keys}{tables}"


def _about(decision: PruneDecision) -> str:
    backup = decision.backup
    if decision.kind in _BACKUPS:
        kind = backup.facts.kind or backup.shown_state
        end = backup.facts.end_ts
        ended = format_ts(end).partition(",")[0] if end else f"{time_of(backup):%Y-%m-%dT%H:%M:%SZ}"
        return f"{kind:<5} {ended:<24}"
    return f"{decision.kind.value:<30}"


def _totals(plan: PrunePlan, removed: Collection[str] | None) -> str:
    freed = _freed(plan, removed)
    parts = [format_count(freed["backups"], "backup")]
    if freed["leftovers"]:
        parts.append(format_count(freed["leftovers"], "leftover"))
    parts.append(format_count(freed["objects"], "object"))
    parts.append(format_size(freed["size"]))
    return f"{'would remove' if removed is None else 'removed'}: {', '.join(parts)}"
