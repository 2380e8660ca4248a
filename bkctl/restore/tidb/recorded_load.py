"""Loads the slices that a restore's checkpoint does not list yet, and records each of them."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import Struct

from bkctl.keys import KeyRange
from bkctl.restore.cluster.checkpoint import Checkpoint
from bkctl.restore.tidb.complete_tables import changing_indexes
from bkctl.restore.tidb.load import PartToLoad, TableLoader
from bkctl.restore.tidb.progress import Progress, Slicing, Stage, TableProgress, definition_digest
from bkctl.restore.tidb.rewrite_worker import Slice, SliceTotals
from bkctl.restore.tidb.select_tables import ChosenTable
from bkctl.tidb.rewrite.id_mapping import MovedPart
from bkctl.tidb.schema.table_info import Table


class UnloadedTable(Struct, frozen=True):
    """A `created` table that is not completely loaded, with its `loaded_parts` and progress."""

    chosen: ChosenTable
    created: Table
    parts: list[MovedPart]
    record: TableProgress


def load_remaining(
    loader: TableLoader,
    tables: Sequence[UnloadedTable],
    borders: Sequence[bytes],
    checkpoint: Checkpoint[Progress],
) -> None:
    """Load the rest of `tables`, which `loader` slices at `borders`, and store them as LOADED."""
    parts: list[PartToLoad] = []
    loading: dict[int, tuple[TableProgress, Slicing]] = {}
    for each in tables:
        slicing = Slicing(each.parts, borders)
        each.record.use_slicing(slicing.digest)
        loading[each.created.id] = each.record, slicing
        parts += (
            PartToLoad(each.chosen, each.created, part, each.record.is_logged)
            for part in each.parts
        )

    def is_loaded(moving: PartToLoad, keys: KeyRange) -> bool:
        record, slicing = loading[moving.created.id]
        return slicing.number(keys.start_key) in record.slices

    def on_loaded(job: Slice, totals: SliceTotals) -> None:
        (record, slicing), now = loading[job.table_id], loader.stores.pd.tso()
        with checkpoint.changing():
            record.add_slice(slicing.number(job.source.keys.start_key), totals, now)

    loader.load(sorted(parts, key=lambda moving: moving.part.new.prefix), on_loaded, is_loaded)
    with checkpoint.changing():
        for each in tables:
            changing = changing_indexes(each.chosen.table, each.record)
            each.record.definition = definition_digest(each.created, changing)
            each.record.stage = Stage.LOADED
    checkpoint.flush()
