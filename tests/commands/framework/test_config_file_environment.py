"""Test options that are set in environment variables and the configuration file."""

from __future__ import annotations

import json
import shutil

from tests.support.console import bkctl


def test_a_path_with_a_blank_is_one_path(sample_store, tmp_path):
    path = shutil.copytree(sample_store.path, tmp_path / "my store")
    done = bkctl("ranges", "--json", env={"BKCTL_DB": str(path)})
    assert done.code == 0, done.stderr
    assert len(done.document["ranges"]) == 8


def test_several_paths_have_blanks_between_them(tmp_path):
    done = bkctl("ranges", "--json", env={"BKCTL_DB": f"{tmp_path}/a {tmp_path}/b"})
    assert f"{tmp_path}/a: no such directory" in done.stderr


def test_a_misspelled_variable_causes_a_warning(tmp_path):
    done = bkctl("tso", "now", env={"BKCTL_JSN": "1", "BKCTL_OTHER": "1"})
    assert "BKCTL_JSN is not an option and is ignored; did you mean BKCTL_JSON?" in done.stderr
    assert "OTHER" not in done.stderr


def test_top_level_hooks_apply_only_to_backup(tmp_path):
    config, heard = tmp_path / "bkctl.toml", tmp_path / "heard"
    hook = f"on-success = 'touch {heard}'\n"
    for text, is_heard in ((hook, False), (f"[verify]\n{hook}", True)):
        config.write_text(f"storage = '{tmp_path}/repo'\n{text}")
        bkctl("backup", "--config", config, "--db", tmp_path)  # fails
        bkctl("list", "--config", config)
        shutil.rmtree(tmp_path / "repo", ignore_errors=True)
        heard.unlink(missing_ok=True)
        done = bkctl("verify", "--config", config, "--all")
        assert heard.exists() is (is_heard and done.code == 0)


def test_large_numbers_are_also_written_as_strings():
    (found,) = json.loads(bkctl("tso", "471330101932851201", "--json").stdout)
    assert found["tso_text"] == str(found["tso"]) == "471330101932851201"
    assert "logical_text" not in found
