"""The storage of a log backup task on a fake cluster."""

import hashlib

from fastcrc import crc64

from bkctl.clients.pd import PdClient
from bkctl.codec.crc64 import crc64 as pair_crc
from bkctl.codec.proto.backup_pb2 import BackupMeta
from bkctl.codec.proto.log_backup_pb2 import IngestedSSTs, Migration
from bkctl.codec.proto.log_task_pb2 import StreamBackupTaskInfo
from tests.support.restore.subscribers import LOG
from tests.support.restore.tables import expected_orders

INFO, LABEL = b"/tidb/br-stream/info/pitr", "log backup task 'pitr'"


class Log:
    def __init__(self, site, folder):
        self.site, self.folder = site, folder
        with PdClient(site.cluster.pd_address) as pd:
            meta = BackupMeta(cluster_id=pd.cluster_id, start_version=5)
        (folder / "v1/global_checkpoint").mkdir(parents=True)
        (folder / "backupmeta").write_bytes(meta.SerializeToString())
        (folder / "v1/global_checkpoint/1.ts").write_bytes((9).to_bytes(8, "little"))
        self.start()

    def start(self, *, start_ts=5, checkpoint=9, **fields):
        storage = {"local": {"path": str(self.folder)}}
        info = StreamBackupTaskInfo(storage=storage, start_ts=start_ts, **fields)
        self.site.cluster.placement.etcd = LOG | {
            INFO: info.SerializeToString(),
            b"/tidb/br-stream/storage-checkpoint/pitr/1": checkpoint.to_bytes(8),
        }

    def files(self):
        return {str(e.relative_to(self.folder)) for e in self.folder.rglob("*") if e.is_file()}

    def records(self):
        """Return the records as br finds them, which fails at any other file or a missing one."""
        found = []
        for number, file in enumerate(sorted(self.folder.glob("v1/migrations/*")), 1):
            (path,) = Migration.FromString(file.read_bytes()).ingested_sst_paths
            assert file.name == f"{number:08}_{crc64.go_iso(path.encode()):016X}.mgrt"
            found.append(IngestedSSTs.FromString((self.folder / path).read_bytes()))
        assert len({each.backup_uuid for each in found}) == len(found)
        return found

    def assert_has_orders(self, done):
        self.site.assert_exact(done)
        assert done.document["tables"][0]["copied_to"] == LABEL
        record, table_id = self.records()[-1], self.site.tidb.tables["shop", "orders"]["id"]
        assert (record.finished, [e.upstream for e in record.rewritten_tables]) == (
            True,
            [table_id],
        )
        pairs, checksum = expected_orders(table_id), 0
        for key, value in pairs.items():
            assert (
                sum(e.cf == "write" and e.start_key <= key < e.end_key for e in record.files) == 1
            )
            checksum ^= pair_crc(key + value)
        for each in record.files:
            content = (self.folder / each.name).read_bytes()
            assert (len(content), hashlib.sha256(content).digest()) == (each.size, each.sha256)
            assert each.name.startswith(record.files_prefix_hint)
            assert each.name.endswith(f"_{each.cf}.sst")
            assert each.end_version < record.as_if_ts
            checksum ^= each.crc64xor
        assert (checksum, sum(each.total_kvs for each in record.files)) == (0, len(pairs))
        assert [name for name in self.files() if "LOCK" in name or "probe" in name] == []
