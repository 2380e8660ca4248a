"""Write a log backup for a history."""

from bkctl.keys import KeyRange
from bkctl.tidb.tablecodec import TablePart
from tests.support.br.log_migrations import all_metadata, write
from tests.support.br.table_backups import row_key
from tests.support.pitr.scenes import END_TS, FULL, Scene, entry

ROWS = KeyRange(TablePart(FULL).prefix, TablePart(FULL).end)


def write_log(folder, lowest, value):
    """Update row 2 twice, in parts whose recorded bounds end at the key `lowest`."""
    log = Scene(folder).log
    for ts, keys in (20, [lowest]), (60, [entry(FULL, 1)] * (lowest < ROWS.start_key)):
        log.flush()
        for key in (*keys, row_key(FULL, 2)):
            log.put(key, value + b"%d" % ts, ts - 1, ts)
    for name, metadata in all_metadata(log.finish(END_TS)).items():
        for part in (part for group in metadata.file_groups for part in group.parts):
            part.end_key = part.start_key
        write(log.folder, name, metadata.SerializeToString())
