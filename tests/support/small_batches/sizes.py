"""The constants that determine batch sizes, and the sizes that a seed gives them.

No result may depend on them. `tests/static/test_batch_sizes.py` keeps both lists up to date.
"""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from pathlib import Path
from random import Random

from tests.support.small_batches.sitecustomize import VARIABLE

# A module, then its constants. `NAME:N` is never set below N; the default is 1.
# A limit that a whole batch must fit belongs here too: smaller batches alone hide its faults.
_SHRUNK = """
backup.incremental.lineage _READ_CHUNK_BYTES:64
backup.read_workers _JOB_BYTES
codec.batch_join _PADDED_BYTES:256
codec.crc64 _LONG:16 _CACHED:4096
codec.text.json_struct _SHORT_BYTES
codec.text.json_text _RUN_BYTES:64
codec.proto.strict _SMALL
codec.stream CHUNK:16
codec.strings _FEW _FEW_ROWS _NARROW _GAP _FAR _CACHED:2048 _HANDFUL
confirm.reader _FIRST_BYTES _OPENING_BYTES
export.formats.csv_sql _STATEMENT_BYTES:64
export.model.request PIECE_SIZE:16384
export.output.files _DICTIONARY_BYTES:64 _HUGE_VALUE_BYTES:256
export.output.row_files _BATCH_BYTES:4096
history.output.files _FILE_BYTES:4096
history.scratch _BUFFERED_ROWS _BUFFERED_BYTES
history.sources.backups _AHEAD_BYTES
history.sources.cluster _BATCH _VALUE_BYTES:256 _MOST_SKIPPED
history.sources.history_files _CHUNK_BYTES:256
history.sources.write_records _MOST_RECORDS:2
history.summary _MAX_PADDED
history.undo.execution.apply _SORTED_GROUPS
history.undo.execution.locks _GUARDS_AT_ONCE
history.undo.analysis.kept_rows _MOST_BYTES
history.undo.analysis.lookalikes _MOST_FILTER_BYTES
history.undo.analysis.narrow_updates _CELLS_AT_ONCE:64
history.undo.analysis.table_writes _KEPT_BYTES
history.undo.plan _BATCH_ROWS _BATCH_BYTES
maintain.copy.backup _CHUNK:64
maintain.copy.plan _CHUNK:64
maintain.merge.plan RANGE_SIZE:16384
mvcc.check.lost_values _BATCH
mvcc.entries.accounting _MAX_PADDED_BYTES:256 _MAX_ALIKE_VALUE _FEW _FEW_BYTES
mvcc.entries.entry_batch BATCH_LIMIT:4
mvcc.entries.sst_properties _SIZE_STEP:1024 _RECORDS_STEP:16
mvcc.scan.changed_files MAX_HELD_BYTES:4096 _MIN_DESCRIBED_BYTES _READ_BYTES:256 _SHARED_BYTES
mvcc.scan.changed_overlay _JOINED_BYTES
mvcc.scan.changed_sections SECTION_KEYS:8 _LARGE_SEGMENT_KEYS:64 _MIN_SKETCHED_KEYS
mvcc.scan.changed_records MIN_BATCH_RECORDS
mvcc.scan.default_cf_values _BARREN_CHUNKS _SAMPLE _LOOKUP_BYTES:256
mvcc.scan.lock_resolution _BATCH _TAKEN _REMEMBERED
mvcc.scan.lock_watch _MOST_SEARCHED
mvcc.scan.overlay_records _MAX_RECORDS:16
mvcc.scan.snapshot_scan _LOCKS_AT_A_TIME _LONG_BATCH_BYTES:1024
pitr.log.damage _PARTS_AT_A_TIME
pitr.log.ingested _BATCH_BYTES:256 _BATCHES_BEFORE_SEEK
pitr.log.part_index _FILES_AT_A_TIME
pitr.log.part_reader _CHUNK:16
pitr.log.seen_flushes _HOURS_AT_A_TIME
pitr.log.sorting RUN_BYTES:4096 MAX_RUNS:2 _MAX_MERGED_BYTES:64 _BLOCK_BYTES:64
pitr.log.sst_records _CHUNK:64
pitr.replay.fill _BATCH_BYTES:64
pitr.replay.range_passes RANGE_BYTES:16384
pitr.replay.sst_files _FILE_BYTES:4096
pitr.replay.table_events _BATCH _BATCH_BYTES:64
process.files.small _CHUNK:64
raft.raft_apply.apply_process _BATCH
raft.raft_apply.before_gap _TAKEN
raft.raft_apply.encrypted_kv _BUFFER_BYTES:4096 _TAKEN
raft.raft_apply.rocks_kv _BATCH_BYTES:64
raft.raft_log.batches.append_summary _STEP_ROWS:4 _MAX_ROWS:8
raft.raft_log.batches.batch_blocks _CACHE_BYTES:1024
raft.raft_log.batches.batch_search _CHUNK:4096
raft.raft_log.engine _ITEMS_AHEAD:4
raft.raft_log.excerpt _CHUNK_BYTES:64 _BATCH_BYTES:256
raft.raft_log.files.file_scan _WINDOW:256
raft.raft_log.batches.item_rows _MIN_BATCHES
raft.raft_log.batches.region_index _GARBAGE
regions.json_stream _CHUNK:64 _BATCH_CHARS:64
regions.plan _BATCH
repository.backup_dir.hashing_reader _CHUNK:64
repository.backupmeta.schema_message _SMALL_BYTES
repository.read.chain_records _SMALL_FILE _WHOLE_FILES_BYTES _MOST_AT_ONCE
repository.read.file_repair _BATCH_BYTES:256
repository.read.surviving_records _CHUNK:256
repository.read.value_cursor _BATCHES_BEFORE_SEEK
restore.cluster.changed_sums _MOST_CHANGED_BYTES:1024
restore.cluster.mvcc_sst_writer PIECE_BYTES:4096
restore.directory.manifest _PIECE:64
restore.into_log.record _LISTS_AT_A_TIME _HELD_BYTES:4096
restore.sst_check_and_build _FILES_AT_ONCE _JOB_BYTES:1024
restore.tidb.settings.copy_statistics _STATEMENT_BYTES:64
restore.tidb.loading.file_audit _BATCH_BYTES:256
restore.tidb.loading.rewrite_worker _WORKING_BYTES:1024
restore.tidb.settings.saved_statistics _NEAR
source.checkpoints _READ_CHUNK:64
source.dispatch.coalesce_ranges MAX_JOINED_SIZE:4096 _MIN_PIECES
source.dispatch.dispatcher _MOST_SMALL _SMALL_BYTES:1024 DEFAULT_BATCH_SIZE
source.dispatch.split_ranges MIN_PIECE_SIZE:16384
source.replicas.digests CHUNK_KEYS:4 _BATCH_BYTES:1024 _LOCKS_AT_A_TIME
source.scan.range_sizes _MIN_ENCRYPTED_PIECE_SIZE:16384 _MIN_GROWN_PIECE_SIZE:16384
source.scan.run _SEGMENTS:4
source.worker.key_lists _OBJECT_BYTES:256
source.worker.main _SHARED_RANGES
source.worker.raw_range PLAIN_FILE_SIZE:16384
source.worker.txn_range _SEGMENTS_PER_RANGE:2
source.worker.undecided_locks _BATCH
source.worker.uploader MAX_IN_FLIGHT SMALL_BYTES
sst.check.salvage _PLAIN_BYTES:256 _PIECE:256 _BLOCKS_AT_A_TIME
sst.check.unindexed _PIECE:64
sst.check.validation BATCH_BYTES:256 _BLOCKS_AT_A_TIME _FIRST_BLOCKS _SMALL_GROUP
sst.format.blocks _RESTARTS_AT_A_TIME
sst.read.batch_decoder _MAX_UNFOLDED:65536
sst.read.entry_offsets _FEW_CELLS
sst.read.reader _SMALL_INDEX _NEAR
sst.read.record_batches PLAIN_BYTES:256 _MOST_BLOCKS
sst.write.table_builder BLOCK_SIZE:256 _FLUSH_BYTES:256 _FEW_BLOCKS _FEW_PIECES
sst.write.writer _MIN_BACKGROUND_BYTES DEFAULT_SST_MAX_SIZE:16384
store.datadir.open_and_link _PIECE:256
store.db.encrypted_fallback_scan _PART_BYTES:65536 _CHUNK:256
store.encryption.file_dict _CHUNK:16
store.format.edit_columns _FEW_EDITS
store.format.manifest_writer _FILES_PER_EDIT
store.format.memtable _ENCODED_BYTES:256
store.format.wal_filter _JOINED_SIZE:64
store.format.wal_writes _FEW_LANES
store.rescue.set_aside _LOOKUP_BYTES:256
store.scan.batch_scan _PLAIN_RECORDS _PLAIN_BYTES:256
store.scan.decoded_blocks _MIN_REUSED_BLOCK_SIZE
store.scan.merging_scan SCAN_CHUNK:256 SEEK_CHUNK:256 _MAX_CHUNK:256 _MAX_RECORDS:8 _STEPS _MANY
store.scan.record_scan _READ_BYTES:256 _TAKEN_RECORDS _TAKEN_BYTES:256
store.scan.rocksdb_scan _STEP
store.scan.run_cursor _SMALL
store.scan.table_cache _OPEN_TABLES _OPEN_BLOCKS _WITH_TAILS _TAIL_SIZE:64
store.snapshot.encrypted_snapshot _PIECE:65536
store.snapshot.probe_process _BATCH_RECORDS _BATCH_BYTES:256
store.snapshot.wal_copies _FILTERED_FROM _YIELDING_FROM _SPACE_CHECK_BYTES:4096
store.snapshot.wal_filtering _HELD_BYTES:256
store.titan.blob_file _NEAR _MAX_STRETCH:256
store.titan.blobs _OPEN_FILES _FETCH_BYTES:256 _FETCH_ROWS:2
tidb.values.decode_column _FEW _VECTOR_BYTES:256
tidb.values.json_column _PIECE_BYTES:1024 _FEW_BYTES
ui.reports.pair_lines _FEW
ui.reports.plans _BATCH_ROWS
ui.terminal.output _PIECES
verify.against.compare_chain _INCREMENTAL_BYTES:1024
verify.files.file _CHUNK:64
verify.files.metadata _CHUNK:64
verify.rows.locate _PORTION
verify.rows.passes _BATCH_BYTES:4096
"""

# Constants that are named like a batch size, but are part of a format or a multiple of its blocks,
# limit an input, or are estimates or ratios.
_KEPT = """
codec.encryption.chunk_tags CHUNK
codec.crc64 _LONGEST_WINDOW
codec.log _CHUNK
export.formats.transaction_size TRANSACTION_BYTES
export.model.file_names _MOST_BYTES
export.output.row_files _FEW_DAMAGED
export.sources.from_stores _RAW_KEYS
history.sources.history_files _ENTRY_BYTES
maintain.fetch.download _CHUNK _MIN_CHUNK
mvcc.scan.default_cf_values _FEW
mvcc.scan.lock_watch _MOST_BYTES
mvcc.scan.overlay_records _HASH_BYTES
pitr.replay.ingested_files _MOST_KEPT_BYTES
pitr.replay.comparing.later_backups _MOST_UNREAD_BYTES
pitr.replay.evidence.loss_signs MOST_RECORDS
pitr.replay.evidence.row_audit _MOST_KEYS
raft.raft_apply.apply_process _COPY_BYTES
raft.raft_apply.encrypted_kv _RECORD_BYTES
raft.raft_log.batches.batch_blocks _ITEM_BYTES
raft.raft_log.batches.batch_search _WINDOW
raft.raft_log.rocksdb_wal _CHUNK_BYTES
regions.json_stream _ENCODING_BYTES
repository.backup_dir.report_file _END_BYTES
repository.backup_dir.stored_backup _SCHEMA_HEAD_BYTES
repository.catalog.cache _MIN_METADATA_BYTES _TAIL_BYTES
restore.into_log.task_storage _MOST_META_BYTES
restore.tidb.complete_tables MOST_ANALYZED_BYTES
restore.tidb.put_back _BATCH_ROWS
restore.tidb.load_methods MOST_BYTES
restore.tidb.replacing.replace_tables _MOST_CONNECTED_BYTES
restore.tidb.settings.set_statistics LARGE_BYTES
source.dispatch.coalesce_ranges _PIECES_PER_JOB
source.dispatch.split_ranges _PIECES_PER_JOB _LAST_PIECES_PER_JOB _SECTIONS_PER_PIECE
source.dispatch.untracked_ssts _SAMPLED_BLOCKS
source.plan.store_kind _SHOWN_BYTES
source.scan.range_sizes _MIN_RENEWED_PIECE_SIZE
source.scan.retry.released_files _PIECES_PER_STALL
store.format.wal_chunks CHUNK_SIZE
store.format.wal_reader _MAX_BATCH
store.rescue.remains _LAST_BLOCKS
store.snapshot.named_manifest _CHUNK_SIZE
tidb.rewrite.rewrite_rows _CELL_BYTES
tidb.schema.restore_marks _BOUND_BYTES
"""


def _listed(text: str) -> dict[str, int]:
    return {
        f"bkctl.{module}.{name}": int(least or 1)
        for module, *names in map(str.split, text.strip().splitlines())
        for name, _, least in (each.partition(":") for each in names)
    }


LEAST = _listed(_SHRUNK)
KEPT = frozenset(_listed(_KEPT))


def sizes_of(seed: int) -> dict[str, int]:
    """Return the sizes of a seed, by the constants' full names.

    A third of the constants are left out, because a fault may need one batch to be larger than the
    next. A constant's size does not depend on the rest of the list.
    """
    sizes = {}
    for name, least in LEAST.items():
        dice = Random(f"{seed} {name}")
        if dice.random() >= 1 / 3:
            sizes[name] = round(least * 256 ** dice.random())
    return sizes


def environment_with(sizes: Mapping[str, int]) -> dict[str, str]:
    """Return an environment in which Python processes and their children have these sizes."""
    paths = filter(None, [str(Path(__file__).parent), os.environ.get("PYTHONPATH")])
    return {**os.environ, VARIABLE: json.dumps(sizes), "PYTHONPATH": os.pathsep.join(paths)}
