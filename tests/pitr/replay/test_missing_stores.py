"""A log must have a checkpoint or a flush of every store that its base backup has read."""

from __future__ import annotations

import pytest

from bkctl.codec.tso import compose
from bkctl.pitr.log.backup import open_log
from bkctl.pitr.replay.evidence.missing_stores import BaseStores, missing_store
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.report import Report, StoreSequence
from bkctl.storage.local import LocalStorage
from tests.support.br.log_writer import LogWriter
from tests.support.br.table_backups import row_key
from tests.support.console import bkctl
from tests.support.pitr.scenes import PLAIN, Scene
from tests.support.plain_readers import decode_report

pytestmark = pytest.mark.usefixtures("one_process")
SECOND = compose(1000)
BASE, END = 1000 * SECOND, 2000 * SECOND
SST = f"7_3_{'0' * 64}_1797956176077_write.sst"


def saved(ts: int) -> bytes:
    return ts.to_bytes(8, "little")


@pytest.mark.parametrize("name", [f"5/{SST}", f"5_{SST}"])
@pytest.mark.parametrize(
    ("checkpoint", "is_by_br", "is_loss"),
    [
        pytest.param(None, True, True, id="never mounted"),
        pytest.param(None, False, True, id="never mounted, own base"),
        pytest.param(saved(SECOND), True, True, id="unmounted before the base"),
        pytest.param(saved(SECOND), False, False, id="down while its disk was read"),
        pytest.param(saved(BASE - 200 * SECOND), True, False, id="removed after the base"),
        pytest.param(saved(END), True, False, id="idle"),
        pytest.param(b"", True, False, id="empty checkpoint"),
    ],
)
def test_a_store_without_a_flush(tmp_path, name, checkpoint, is_by_br, is_loss):
    storage = LocalStorage(tmp_path)
    storage.write(f"base/{name}", b"")
    folder = LogWriter(tmp_path / "log", SECOND).finish(END)
    (folder / "v1/global_checkpoint/9.ts").write_bytes(saved(SECOND))
    if checkpoint is not None:
        (folder / "v1/global_checkpoint/5.ts").write_bytes(checkpoint)
    base = BaseStores(BackupDir(storage, "base"), BASE, [] if is_by_br else [StoreSequence(5, 1)])
    sign = missing_store(open_log(LocalStorage(folder)), base)
    assert (sign is not None and "store 5," in sign.evidence) == is_loss
    assert is_loss or sign is None


@pytest.mark.parametrize(("has_flush", "codes"), [(False, [8, 8, 5, 8]), (True, [0, 0, 0, 0])])
def test_commands_need_a_checkpoint_or_a_flush_of_each_store(tmp_path, has_flush, codes):
    scene = Scene(tmp_path, is_filtered=not has_flush)
    log = scene.log.without_filter().finish(END)
    (log / "v1/global_checkpoint/1.ts").rename(log / "v1/global_checkpoint/2.ts")
    source = "--storage", tmp_path / "repo", "--log", log
    verify = "verify", *source, "--level", "size"
    outcomes = [
        bkctl("get", row_key(PLAIN, 2).hex(), *source),
        bkctl("changes", *source, "--start-ts", 10, "--filter", "shop.plain"),
        bkctl(*verify),
        bkctl(*verify, "--allow-gaps"),
    ]
    assert [each.code for each in outcomes] == codes
    assert all(("of store 1," in each.stdout + each.stderr) != has_flush for each in outcomes)


def test_a_store_that_has_been_down_since_before_the_task(tmp_path):
    log = open_log(LocalStorage(LogWriter(tmp_path / "log", SECOND).finish(END)))
    stores = StoreSequence(1, 1), StoreSequence(5, 1, was_down=True)
    report = decode_report(Report("b", "ok", "txn", 0, BASE, 1, sequences=stores).to_json(), "b")
    base = BaseStores(BackupDir(LocalStorage(tmp_path), "base"), BASE, report.store_sequences)
    assert missing_store(log, base) is None


def test_an_own_backup_without_a_list_of_stores_may_have_read_one_that_is_down(tmp_path):
    storage = LocalStorage(tmp_path)
    for name in f"5_{SST}", "report.json":
        storage.write(f"base/{name}", b"")
    folder = LogWriter(tmp_path / "log", SECOND).finish(END)
    (folder / "v1/global_checkpoint/5.ts").write_bytes(saved(SECOND))
    base = BaseStores(BackupDir(storage, "base"), BASE, ())
    assert missing_store(open_log(LocalStorage(folder)), base) is None


def test_an_overruled_sign_stays_recorded_and_is_no_pass(tmp_path):
    log = Scene(tmp_path, is_filtered=True).log.without_filter().finish(END)
    own, other = (log / f"v1/global_checkpoint/{store}.ts" for store in (1, 2))
    source = "--storage", tmp_path / "repo", "--log", log

    def after_verify(*options: str) -> tuple[int, int, bool]:
        code = bkctl("verify", *source, "--level", "size", *options).code
        status = bkctl("status", *source, "--json").document["log"]
        return code, len(status["findings"]), bool(status["verified"])

    own.rename(other)
    assert after_verify() == (5, 1, False)
    assert after_verify("--allow-gaps") == (8, 1, False)
    other.rename(own)
    assert after_verify("--allow-gaps") == (0, 0, True)
