from __future__ import annotations

import pytest

from bkctl.codec.proto import backup_pb2
from bkctl.repository.backupmeta.br_compat import describe_br_reader, detect_layout
from bkctl.store.datadir.store_ident import API_V1, API_V2


@pytest.mark.parametrize(
    ("head", "layout"),
    [
        (backup_pb2.BackupMeta(is_raw_kv=True, br_version="bkctl 1"), "raw"),
        (backup_pb2.BackupMeta(is_txn_kv=True, br_version="bkctl 1"), "txn"),
        (backup_pb2.BackupMeta(br_version="bkctl 1"), "none"),
        (backup_pb2.BackupMeta(br_version="bkctl 1", new_collations_enabled="True"), "full"),
        (backup_pb2.BackupMeta(br_version="BR\nRelease Version: v7.5.0"), "full"),
    ],
)
def test_the_layout_is_detected_from_the_header_fields(
    head: backup_pb2.BackupMeta, layout: str
) -> None:
    assert detect_layout(head) == layout


def test_the_br_command_hint_refers_to_known_caveats() -> None:
    assert (
        describe_br_reader("txn", API_V2, is_half_encrypted=False)
        == "br restore txn of br 7.1 or newer"
    )
    assert "see docs/br.md" in describe_br_reader("txn", API_V1, is_half_encrypted=True)
    assert "see docs/br.md" in describe_br_reader("raw", API_V2, is_half_encrypted=False)
