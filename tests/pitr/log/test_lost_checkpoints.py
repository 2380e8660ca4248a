"""A log without an intact checkpoint is damaged, and can be read up to the end of its files."""

from __future__ import annotations

import json
import uuid

import pytest

from tests.support.br.table_backups import row_key
from tests.support.console import bkctl
from tests.support.pitr.scenes import END_TS, PLAIN, Scene
from tests.support.pitr.ways_out import follow

pytestmark = pytest.mark.usefixtures("one_process")


@pytest.mark.parametrize(
    ("content", "name"),
    [
        pytest.param(None, "-".join(f"{ts:016X}" for ts in (40, 1, 1, 30)), id="deleted"),
        pytest.param(b"", f"30-{uuid.UUID(int=1)}", id="empty, before 8.5.3"),
        pytest.param(bytes(8), f"{40:016X}{1:016X}-d{1:016X}l{1:016X}u{30:016X}", id="zeros"),
    ],
)
def test_skip_damaged_reads_the_rows(tmp_path, content, name):
    scene = Scene(tmp_path)
    scene.write(PLAIN, 3, 20)
    log = scene.log.finish(END_TS)
    (meta,) = log.glob("v1/backupmeta/*")
    meta.rename(meta.with_stem(name))
    source = "--storage", tmp_path / "repo", "--log", log
    get = "get", row_key(PLAIN, 3).hex(), *source, "--json"
    true = json.loads(bkctl(*get).stdout)["value"]
    (checkpoint := log / "v1/global_checkpoint/1.ts").unlink()
    if content is not None:
        checkpoint.write_bytes(content)

    assert json.loads(follow(bkctl(*get), 5).stdout)["value"] == true
    follow(bkctl("export", *source, "--to", tmp_path / "out"), 5)
    follow(bkctl("changes", *source, "--start-ts", 10, "--filter", "shop.plain"), 5)
    (without_base := tmp_path / "empty").mkdir()
    for words in (
        ("verify", *source),
        ("status", *source),
        ("status", "--storage", without_base, "--log", log),
    ):
        done = bkctl(*words)
        assert (done.code, "has no checkpoint" in done.stdout + done.stderr) == (5, True)
