"""Every option has the same value from its variable and its key as from the command line."""

import json
from enum import Enum
from pathlib import Path
from typing import get_args

import pytest
import typer.main

from bkctl.cli import COMMANDS, app
from bkctl.commands.framework.declare import env_name
from tests.support.console import bkctl

_GROUP = typer.main.get_command(app)
_NO_SETTINGS = {"--config", "--ignore-setting", "--help-all"}
_SELECTION = {"--start-ts", "--end-ts", "--txn", "--filter"}
_SKIPS = "--allow-gaps", "--skip-damaged"
# docs/configuration.md lists these, and --log and --overrule.
_ONLY_TYPED = {
    "restore": {"--pd", "--tidb", "--replace", "--accounts"},
    "export": {"--accounts"},
    "verify": {"--no-against", "--adopt"},
    "get": {"--allow-gaps"},
    "scan": {"--allow-gaps"},
    "changes": {*_SELECTION, *_SKIPS, "--format", "--to"},
    "undo": {
        *_SELECTION,
        *_SKIPS,
        "--tidb",
        "--apply",
        "--overwrite",
        "--same-keys",
        "--ignore-locks",
    },
}
_VALUES = "3", "440000000000000000", "3m", "3MiB", "3%", "local:///backups", "aes128-ctr"


def _parse(command, words):
    """Return the option values that `command` would be called with, or None if it refuses them."""
    root = typer.Context(_GROUP, info_name="bkctl")
    own = _GROUP.get_command(root, command)
    names = ["bash" for each in own.params if each.param_type_name == "argument" and each.required]
    try:
        ctx = own.make_context(command, [*names, *words], parent=root)
    except typer.BadParameter:
        return None
    hooks = {k: v for own in ctx.meta.values() if isinstance(own, dict) for k, v in own.items()}
    return {name: repr(value) for name, value in (hooks | ctx.params).items() if name != "config"}


def _typed_forms(option):
    if option.is_flag:
        return [([option.opts[0]], True)] + [([each], False) for each in option.secondary_opts]
    kind = option.type_descriptor.annotation
    kind = next(iter(get_args(kind)), kind)
    is_choice = isinstance(kind, type) and issubclass(kind, Enum)
    texts = [each.value for each in kind] if is_choice else _VALUES
    return [([f"{option.opts[0]}={each}"], str(each)) for each in texts]


@pytest.mark.thorough
@pytest.mark.parametrize("command", COMMANDS)
def test_variables_and_keys_reach_every_option(command, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    default, missed = _parse(command, []), []
    for option in _GROUP.get_command(typer.Context(_GROUP), command).params:
        name = option.opts[0]
        if option.param_type_name != "option" or name in _NO_SETTINGS:
            continue
        if name in ("--log", "--overrule", "--before-drop") or name in _ONLY_TYPED.get(command, ()):
            assert not option.envvar, name
            continue
        forms = ((_parse(command, words), value) for words, value in _typed_forms(option))
        usable = [(typed, value) for typed, value in forms if typed is not None]
        assert usable, f"no sample value fits {name}"
        typed, value = next((each for each in usable if each[0] != default), usable[0])
        with monkeypatch.context() as patch:
            patch.setenv(env_name(name), str(value))
            missed += [env_name(name)] * (_parse(command, []) != typed)
        Path("bkctl.toml").write_text(f'[{command}]\n"{name[2:]}" = {json.dumps(value)}\n')
        missed += [name[2:]] * (_parse(command, []) != typed)
        Path("bkctl.toml").unlink()
    assert not missed


@pytest.mark.usefixtures("one_process")
def test_the_variable_for_a_dry_run_stops_every_write(sample_store, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    backup = "backup", "--db", sample_store.path, "--storage", "repo", "--incremental"
    assert [bkctl(*backup, "--end-ts", end).code for end in ("-9m", "-8m")] == [0, 0]
    before = set(Path().rglob("*"))
    for words in (
        ("restore", "--storage", "repo", "--to", "restored"),
        ("export", "--storage", "repo", "--to", "rows", "--format", "csv"),
        ("merge", "--storage", "repo"),
        ("copy", "repo", "second"),
    ):
        done = bkctl(*words, env={"BKCTL_DRY_RUN": "1"})
        assert (done.code, set(Path().rglob("*"))) == (0, before), done.stderr


def test_verify_says_how_to_name_a_store():
    done = bkctl("verify", "--storage", "repo", "--against", "--db", "store")
    assert done.code == 2
    assert "--against DIR" in done.stderr
    assert "--pd" not in done.stderr
