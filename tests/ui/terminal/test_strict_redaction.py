"""The log file of a command with an encryption key keeps its messages, but no user data."""

from __future__ import annotations

import pytest

from bkctl.ui.terminal import redaction
from tests.support.console import bkctl


@pytest.mark.parametrize(
    "message",
    [
        "table my secret.big secret: it is left out",
        "table secret.secret was changed during the restore",
        "the IDs of secret.a, b.secret/secret are in use",
        "index 'secret' is not unique",
        "TiDB: Duplicate entry 'secret' for key 'a.secret'",
        "region 4 [secret, a b) secret) failed: other",
        "--limit was reached; the next key is secret",
        "database secret, which has no tables, cannot be created",
        "out/secret.secret.0000000010000.csv: no space left",
        "run bkctl backup --filter secret --start-key secret",
    ],
)
def test_user_data_is_removed(message):
    assert "secret" not in redaction.strictly(message)


@pytest.mark.parametrize(
    "message",
    [
        "backup 20260101T010000.000Z-full: report.json and backupmeta.files are missing",
        "the store's host tikv-1.example.com (10.0.0.1) and pd.local:2379 are down",
        "/etc/bkctl/backup.key: specify --crypter.key-file; 'latest' took 1.5 s",
    ],
)
def test_other_text_is_kept(message):
    assert redaction.strictly(message) == message


@pytest.mark.parametrize("log_format", ["text", "json"])
def test_only_the_log_file_of_a_command_with_a_key_is_redacted(tmp_path, log_format):
    for name, words, env in (
        ("plain", (), {}),
        ("typed", ("--crypter.key-file", "key"), {}),
        ("environment", (), {"BKCTL_CRYPTER_KEY": "11" * 32}),
    ):
        to = "--storage", tmp_path, "--log-file", tmp_path / name, "--log-format", log_format
        done = bkctl("scan", *to, "--limit", "secret", *words, env=env)
        logged = (tmp_path / name).read_text()
        assert "secret" in done.stderr
        assert ("--limit" in logged, "secret" in logged) == (True, name == "plain")
