"""Decides what a restore keeps of the tables that an earlier run has left in the cluster."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import Struct

from bkctl.errors import Advice, UsageError
from bkctl.restore.tidb.objects.create_tables import folded, read_tables
from bkctl.restore.tidb.objects.select_tables import ChosenTable
from bkctl.restore.tidb.progress import Slicing, Stage, TableProgress
from bkctl.restore.tidb.resume import ResumeInspector, adopt_objects
from bkctl.restore.tidb.steps.job import Job
from bkctl.tidb.rewrite.rename_rules import TableName, shown_name
from bkctl.tidb.schema.ddl import quoted
from bkctl.tidb.schema.table_info import Table
from bkctl.user_data import private
from bkctl.verdict.notice import routine


class Earlier(Struct, frozen=True):
    """What an earlier run has left, if this one `continues` it.

    The `stale` tables are loaded again. `size` counts the loaded bytes that are kept, and
    `findings` are those of the finished tables.
    """

    continues: bool = False
    stale: Sequence[ChosenTable] = ()
    size: int = 0
    findings: Sequence[str] = ()


def take_over(job: Job, *, is_preview: bool) -> tuple[Job, Earlier]:
    """Find an earlier run's tables in the cluster, and decide which of them to keep."""
    tables = job.tables
    names = [name for e in tables.remaining for name in (e.new_name, tables.temporary_name(e))]
    if not (job.is_dry_run or is_preview):
        job.sql.wait_for_jobs({folded(name) for name in names}, job.warn)
    found = read_tables(job.pd, names)
    adopt_objects(tables, job.records, found)
    tables.adopt_databases([tables.chosen[at].new_name[0] for at in job.progress.databases])
    if not job.progress.has_json_digests:
        _refuse_earlier_release(job)
        return job.afresh(), Earlier()
    complete = (e for e in tables.remaining if tables.has(e) or e.new_name in tables.published)
    tables.keep(e.new_name for e in complete if job.records[e.new_name].stage is Stage.PUBLISHED)
    resumes = job.request.into.resume
    if not resumes and (
        tables.published or any(tables.has(e) and not e.has_rows for e in tables.remaining)
    ):
        if not job.request.replaces:
            raise UsageError(f"an earlier run of this restore did not finish; {job.advice()}")
        return job.afresh(), Earlier()  # What it has finished is replaced again.
    if not job.request.replaces and any(job.records[e].old_id for e in tables.published):
        refusal = UsageError("cannot resume: the earlier run has begun to replace tables")
        rows = "the tables that the earlier run was told to replace"
        raise refusal.advising(Advice("To finish that", {"replace": True}, destroys=rows))
    if is_preview:
        return job, Earlier()
    if not (resumes or tables.has_unfinished):
        return job.afresh(), Earlier()
    earlier = _inspect(job, found)
    if not resumes:
        job.warn(routine("an earlier run of this restore did not finish; this one continues it"))
    return job, earlier


def _refuse_earlier_release(job: Job) -> None:
    """Raise UsageError unless an earlier release's progress can be given up."""
    problem = "an earlier release of bkctl began this restore, so it cannot be resumed"
    if job.tables.has_unfinished:
        raise UsageError(
            f"{problem}. Save any rows that clients have written to its unfinished tables, "
            f"drop those with: {private('; '.join(job.tables.removal))}. Then start again, "
            "without --resume"
        )
    if job.request.into.resume:
        raise UsageError(f"{problem}. To start again, omit --resume")


def _inspect(job: Job, found: dict[TableName, Table]) -> Earlier:
    """Decide which tables of an interrupted restore to keep, and which to load again.

    `found` has their schemas in the cluster. A table that another client has changed is marked
    to be dropped only with `--resume`; otherwise UsageError is raised.
    """
    tables, resumes = job.tables, job.request.into.resume

    def slicing(each: ChosenTable, created: Table) -> Slicing:
        return Slicing(job.source.loaded_parts(each, created), job.borders)

    inspector = ResumeInspector(tables, job.stores, job.digests, slicing, resumes=resumes)
    stale, findings = list[ChosenTable](), list[str]()
    for each in tables.unpublished:
        name, record = tables.temporary_name(each), job.records[each.new_name]
        if each.table.view is not None:
            continue
        reason = inspector.obstacle(each, record, found.get(name) if tables.has(each) else None)
        if reason is not None and record.is_in_place and tables.has(each):
            raise UsageError(
                f"cannot continue with {each.display_name}, which an earlier run has loaded in "
                f"part: it {reason or 'differs from the selected backup'}. Save the rows that "
                f"you need, run DROP TABLE {private(quoted(*name))}, and repeat this command"
            )
        if reason and tables.has(each) and not resumes:
            raise UsageError(
                f"an earlier run of this restore did not finish, and {shown_name(name)} "
                f"{reason} since, so it must be dropped and loaded again; {job.advice()}"
            )
        if reason is not None:
            stale.append(each)
            tables.in_place.discard(each.new_name)
            job.records[each.new_name] = TableProgress()
        if reason:
            again = f"{shown_name(name)} {reason}, so {each.display_name} is loaded again"
            job.warn(routine(again))
    job.progress.tables = list(job.records.values())
    for name, record in job.records.items():
        tables.notes[name] += map(private, record.notes)
        if name in tables.published:
            findings += map(private, record.findings)
    return Earlier(True, stale, sum(each.size for each in job.records.values()), findings)
