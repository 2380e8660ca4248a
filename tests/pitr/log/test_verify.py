"""`bkctl verify` on br's log backups."""

from __future__ import annotations

from tests.support.br.log_writer import LogWriter
from tests.support.br.table_backups import br_backup
from tests.support.console import bkctl
from tests.support.pitr.findings import codes
from tests.support.pitr.small_logs import KEY, ROW, edit_metadata, one_row


def flip_last_byte(folder) -> None:
    [file] = folder.rglob("*.log")
    data = file.read_bytes()
    file.write_bytes(data[:-1] + bytes([data[-1] ^ 1]))


def test_each_level_finds_more(tmp_path):
    assert codes(one_row(tmp_path / "a")) == [0, 0, 0]
    flip_last_byte(tmp_path / "a")
    assert codes(tmp_path / "a") == [0, 5, 5]
    log = LogWriter(tmp_path / "b", 10)
    log.record("write", ROW, 12, b"P\x0b")
    assert codes(log.finish(20)) == [0, 0, 5]
    folder = one_row(tmp_path / "c")
    edit_metadata(folder, lambda m: setattr(m.file_groups[0].parts[1], "min_start_ts", 12))
    assert codes(folder) == [0, 0, 5]


def test_only_the_deep_level_needs_the_key(tmp_path):
    assert codes(one_row(tmp_path, key=KEY)) == [0, 0, 2]
    assert codes(tmp_path, "--log.crypter.key", KEY.hex()) == [0, 0, 0]
    assert codes(tmp_path, "--log.master-key", "aws-kms:///key") == [2, 2, 2]
    flip_last_byte(tmp_path)
    assert codes(tmp_path) == [0, 5, 2]


def test_the_range_ends_before_the_first_damage(tmp_path):
    found = bkctl("verify", "--log", one_row(tmp_path), "--json").document
    assert (found["start_ts"], found["end_ts"]) == (10, 20)
    (tmp_path / "v1/backupmeta/1-0.meta").unlink()
    assert codes(tmp_path) == [5, 5, 5]
    found = bkctl("verify", "--log", tmp_path, "--json").document
    assert (found["start_ts"], found["end_ts"]) == (10, 11)
    assert "can be restored" not in str(found)


def test_the_command_line_chooses_between_configured_locations(tmp_path):
    log, full = one_row(tmp_path / "log", master_key=KEY), tmp_path / "full"
    br_backup(full, {"shop.orders": 5}, 10)
    (tmp_path / "key").write_text(KEY.hex())
    config = tmp_path / "config.toml"
    config.write_text(f'log = "{log}"\nstorage = "{full}"\n"log.master-key" = "{tmp_path}/key"')
    command = "verify", "--config", config, "--json"
    assert bkctl(*command, "--log", log, "--level", "deep").document["name"] == "log"
    assert bkctl(*command, "--storage", full, "--level", "size").document["name"] == "full"
    assert bkctl(*command, "--level", "size").document["name"] == "full"
    both = bkctl(*command, "--storage", full, "--log", log, "--level", "size").document
    assert [each["name"] for each in both] == ["full", "log"]
