"""Creates the tables of a restore, and finds out what has to be loaded into them."""

from __future__ import annotations

from bkctl.errors import UsageError
from bkctl.restore.tidb.objects.create_tables import read_tables
from bkctl.restore.tidb.objects.next_ids import find_low_counters
from bkctl.restore.tidb.objects.select_tables import ChosenTable
from bkctl.restore.tidb.progress import Stage, definition_digest
from bkctl.restore.tidb.resume import UnloadedTable
from bkctl.restore.tidb.session import sql_phase
from bkctl.restore.tidb.steps.check import Checked, check_any_remains
from bkctl.restore.tidb.steps.job import Job
from bkctl.restore.tidb.steps.take_over import Earlier
from bkctl.tidb.rewrite.compare_created import differences, losses
from bkctl.tidb.rewrite.id_mapping import describe_reordering, indexes_to_rebuild
from bkctl.tidb.rewrite.rename_rules import TableName, shown_name
from bkctl.tidb.schema.table_info import Table


def _begin(job: Job, earlier: Earlier) -> None:
    """Record the temporary names and the databases to create, and drop unusable tables."""
    missing = set(job.tables.missing_databases())
    places = {each.new_name[0]: place for place, each in enumerate(job.tables.chosen)}
    databases = {*job.progress.databases, *(places[name] for name in missing)}
    job.progress.databases = sorted(databases)
    job.checkpoint.begin(job.progress)
    for each in earlier.stale:
        job.tables.discard(each)


def create(checked: Checked) -> tuple[dict[TableName, Table], list[UnloadedTable]]:
    """Create the missing tables, and return all unfinished ones, and those that lack rows.

    If no table can be restored, drop what was created and raise UsageError.
    """
    job, tables, unloaded = checked.job, checked.job.tables, list[UnloadedTable]()
    feeds = checked.methods.subscribers.feeds
    _begin(job, checked.earlier)
    checked.publisher.clean_up()
    with sql_phase("TiDB is creating the tables"):
        new = {e.new_name for e in tables.create(has_changefeed=bool(feeds))}
    try:
        created = read_created(job)
        for each in tables.unpublished:
            if each.new_name in new:
                _accept(job, each, created[each.new_name])
            elif each.table.sequence is not None:
                job.records[each.new_name].id = created[each.new_name].id
        check_any_remains(job)
        for each in tables.with_rows:
            record, table = job.records[each.new_name], created[each.new_name]
            if record.stage < Stage.LOADED:
                unmoved = *indexes_to_rebuild(each.table, table), *job.source.unreliable(each)
                record.rebuilt = tuple(sorted({index.id for index in unmoved}))
                parts, notes = (job.source.loaded_parts(each, table), tables.notes[each.new_name])
                notes += describe_reordering(each.table, table)
                unloaded.append(UnloadedTable(each, table, parts, record, notes))
    except UsageError:
        if not checked.earlier.continues:
            tables.drop()
            job.checkpoint.finish()
        raise
    job.checkpoint.save()
    return created, unloaded


def _accept(job: Job, each: ChosenTable, created: Table) -> None:
    """Record a new table, or leave it out if the backup's data cannot be loaded into it."""
    compare = differences if each.has_rows else find_low_counters
    if problems := "; ".join(compare(each.table, created)):
        job.tables.leave_out(
            each,
            f"TiDB creates it differently from the definition in the backup ({problems}); "
            "restore it into a TiDB with the version and settings of the source cluster",
        )
        return
    record, notes = job.records[each.new_name], job.tables.notes[each.new_name]
    record.stage, record.id = Stage.CREATED, created.id
    if each.has_rows:
        notes += [f"{what} was not restored" for what in losses(each.table, created)]
        record.last_index_id = max((index.id for index in created.indexes), default=0)
        record.source = job.digests[each.new_name]
        record.definition = definition_digest(created)
        record.keep_notes(notes)


def read_created(job: Job) -> dict[TableName, Table]:
    """Return the definitions of the unfinished tables and sequences, by their final names."""
    tables = job.tables
    names = {tables.temporary_name(e): e.new_name for e in tables.unpublished if tables.has(e)}
    found = read_tables(job.pd, names)
    for name in names.keys() - found.keys():
        raise UsageError(
            f"{job.request.sql} created {shown_name(name)}, but the cluster at "
            f"{job.request.into.pd} has no such table. Make sure that --tidb and --pd "
            "refer to the same cluster"
        )
    return {names[name]: table for name, table in found.items()}
