"""Test that the doctor's command works beside a configuration file and environment variables."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from tests.support.commands.doctor_replicas import KEYS, replicas
from tests.support.console import bkctl

NIGHTLY = """
storage = "repo"
pd = "127.0.0.1:1"
filter = ["shop.*"]
on-success = "touch hook"
[backup]
incremental = true
resolve-locks = false
read-all = false
compression = "lz4"
crypter.method = "aes128-ctr"
crypter.key-file = "key"
"""


@pytest.mark.thorough
@pytest.mark.usefixtures("one_process")
def test_only_harmless_settings_apply(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    (store,) = replicas(1)
    shutil.rmtree(store / "raft-engine")
    Path("bkctl.toml").write_text(NIGHTLY)
    Path("key").write_text("00" * 16)
    env = {"BKCTL_START_KEY": "62", "BKCTL_END_TS": "not a time"}
    found = bkctl("doctor", "--db", store, "--json", env=env).document
    done = bkctl(*found["arguments"], "--json", env=env)
    assert done.code == found["expected_exit_code"] == 8, done.stderr
    option, names = found["arguments"][-2:]
    assert (option, done.document["total_kvs"]) == ("--ignore-setting", len(KEYS))
    assert set(names.split(",")) == {
        *("pd", "filter", "on-success", "incremental", "resolve-locks", "start-key", "end-ts")
    }
    assert not Path("hook").exists()
    (report,) = Path("repo").glob("*/report.json")
    assert '"lz4"' in report.read_text()
    assert "--crypter" in bkctl("scan", report.parent.name).stderr


def test_an_unknown_setting_cannot_be_ignored() -> None:
    done = bkctl("backup", "--ignore-setting", "pd,incremntal")
    assert (done.code, "did you mean incremental?" in done.stderr) == (2, True)


@pytest.mark.usefixtures("one_process")
def test_only_typed_credentials_are_printed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    url = "s3://bucket?access-key=HIDDEN&endpoint=http://127.0.0.1:1&secret-access-key=HIDDEN"
    stores = replicas(1)
    done = bkctl("doctor", "--db", *stores, "--storage", url, "--json")
    assert url in done.document["arguments"]
    monkeypatch.setenv("BKCTL_STORAGE", url)
    done = bkctl("doctor", "--db", *stores, "--json")
    assert "backup" in done.document["arguments"]
    assert "HIDDEN" not in done.stdout + done.stderr
