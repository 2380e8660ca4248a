"""Test that advised commands keep every declared option, and reveal no secret."""

from __future__ import annotations

import inspect
import shlex
from enum import Enum
from pathlib import Path
from types import SimpleNamespace
from typing import Any, get_args

import pytest
import typer
from typer.models import OptionInfo

from bkctl.backup.parts.seal import NeededRun
from bkctl.backup.parts.settings import PartSettings
from bkctl.cli import app
from bkctl.codec.text.json_struct import convert
from bkctl.commands.backup.options import BackupOptions
from bkctl.commands.backup.part_advice import describe_run, recorded_arguments
from bkctl.commands.export.options import ExportOptions
from bkctl.commands.framework.command_line import arguments_for
from bkctl.commands.framework.option_groups import OptionGroup, flattened
from bkctl.commands.options.source.doctor import DoctorOptions
from bkctl.commands.options.source.topology import AGAINST_CLUSTER
from bkctl.commands.runtime.remedies import doctor_advice
from bkctl.process.files.access import private_files
from bkctl.storage.url import parse_storage
from bkctl.ui.terminal.shell import shell_command
from bkctl.user_data import unmarked

AWKWARD = "/it's a $(path); *"
SECRETS = {"crypter_key", "log_crypter_key", "on_success", "on_failure"}
TSO = 440000000000500000
SETTINGS = {
    "cluster_id": 7,
    "store_id": 0,
    "start_ts": 0,
    "end_ts": TSO,
    "part": True,
    "start_key": "",
    "end_key": "",
    "mode": "txn",
    "cf": "",
    "compression": "zstd",
}


def sample(field: inspect.Parameter) -> object:
    """Return a valid value of an option that is not its default."""
    hint = get_args(field.annotation)[0]
    kind = (get_args(hint) or [hint])[0]
    if kind is bool:
        return field.default is False
    if kind is int:
        return 90 if field.name == "wait_lock" else TSO
    if items := get_args(kind):
        if issubclass(items[0], Enum):
            return list(items[0])[:2]
        return [items[0](AWKWARD), items[0]("/second")]
    if issubclass(kind, Enum):
        return next(each for each in kind if each != field.default)
    return kind(AWKWARD)


def samples(group: type[OptionGroup]) -> dict[str, object]:
    """Return a value for each option but `config` and `log_format`, which act when parsed."""
    return {
        field.name: sample(field)
        for field in group.declarations()
        if isinstance(get_args(field.annotation)[1], OptionInfo)
        and field.name not in ("config", "log_format")
    }


def parse(group: type[OptionGroup], command: str) -> tuple[Any, Any]:
    """Parse the bkctl command at the end of a text, and return its context and options."""
    name, *arguments = shlex.split(unmarked(command).partition("bkctl ")[2])
    found = []

    def keep(options: OptionGroup) -> None:
        found.append(options)

    keep.__annotations__ = {"options": group}
    root: Any = typer.main.get_command(app)
    parent = typer.Context(root)
    with private_files():
        ctx = root.get_command(parent, name).make_context(name, arguments, parent)
    flattened(keep)(**ctx.params)
    return ctx, found[0]


def dropped(group: type[OptionGroup], values: dict[str, object], command: str) -> set[str]:
    """Return the options to which `command` does not give their `values`."""
    parsed = parse(group, command)[1].values()
    as_lists = {name: list(v) if isinstance(v, tuple) else v for name, v in parsed.items()}
    return {name for name, value in values.items() if as_lists[name] != value}


def recorded(*arguments: str) -> tuple[str, ...]:
    ctx, options = parse(BackupOptions, shell_command(["backup", *arguments]))
    storage = parse_storage(options.repository.storage or "/b")
    request: Any = SimpleNamespace(source=options.access, storage=storage)
    return recorded_arguments(ctx, options, request)


def advice(arguments: tuple[str, ...], more: dict[str, object] | None = None) -> str:
    stored = SETTINGS | (more or {})
    settings = convert({**stored, "all": stored}, PartSettings)
    return unmarked(describe_run(NeededRun(4, None, settings, arguments), "local:///100%41", "n"))


@pytest.mark.parametrize(
    ("name", "group"),
    [("backup", BackupOptions), ("export", ExportOptions), ("doctor", DoctorOptions)],
)
def test_every_option_but_the_secrets_is_parsed_as_it_was_printed(
    name: str, group: type[OptionGroup]
) -> None:
    values = samples(group)
    command = shell_command([name, *arguments_for(group, values)])
    assert dropped(group, values, command) == SECRETS & values.keys()
    assert arguments_for(group, group().values()) == []


def test_seal_keeps_every_option_that_is_not_shared_or_for_reporting() -> None:
    values = samples(BackupOptions)
    command = advice(recorded(*arguments_for(BackupOptions, values)))
    assert dropped(BackupOptions, values, command) == {
        *("db", "storage", "name", "region_map", "start_ts", "incremental", "full_every"),
        *("tables", "start_key", "end_key", "key_format", "keyspace", "crypter_key"),
        *("on_success", "on_failure", "metrics_file", "progress", "json"),
    }


def test_the_advised_doctor_keeps_every_option_for_its_stores() -> None:
    values, chosen = samples(DoctorOptions), {"storage", "allow_minority"}
    remote = {*DoctorOptions().hosts.values(), "ca", "cert", "key"}
    assert dropped(DoctorOptions, values, doctor_advice(values)) == chosen | remote
    command = doctor_advice(values | {"db": None})
    local = {"db", "wal_dir", "raft_dir", "store_id"}
    assert dropped(DoctorOptions, values, command) == chosen | local


def test_the_advised_doctor_gets_the_topology_that_verify_compared_with() -> None:
    for values in {"against": ["a.yaml"]}, {"against": [AGAINST_CLUSTER], "topology": "a.yaml"}:
        assert doctor_advice(values).endswith("bkctl doctor --topology a.yaml")


def test_a_store_records_no_secret() -> None:
    arguments = recorded(
        *("--storage", "s3://bucket?secret-access-key=HIDDEN&sse-kms-key-id=id&acl=private"),
        *("--pd", "http://user:HIDDEN@a:1,b:2", "--crypter.key", "HIDDEN"),
        *("--master-key", "HIDDEN", "--data-key", "a/HIDDEN=", "--on-success", "notify HIDDEN"),
    )
    assert arguments == (
        *("--storage", "s3://bucket?acl=private&secret-access-key=***&sse-kms-key-id=id"),
        *("--pd", "http://***@a:1,b:2"),
    )
    assert advice(arguments).count("--storage") == 1


def test_a_repeated_run_gets_the_same_configuration(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("my.toml").write_text('flush = true\nkeyspace = "1"\njobs = 3\nwork-dir = "work"')
    assert recorded("--config", "my.toml", "--no-flush", "--ignore-setting", "jobs") == (
        *("--work-dir", f"{tmp_path}/work", "--no-flush", "--config", f"{tmp_path}/my.toml"),
        *("--ignore-setting", "jobs,keyspace"),
    )


def test_a_backup_of_an_earlier_release_gets_its_options_from_the_shared_settings() -> None:
    settings = {
        "base": "full",
        "start_ts": 5,
        "end_key": "7A",
        "filter": ["a.*"],
        "schemas": False,
        "compression": "lz4",
        "compression_level": 0,
        "sst_max_size": 4096,
        "allow-minority": True,
        "recovery": "point-in-time",
        "crypter.method": "aes128-ctr",
    }
    assert advice(("--pd", "http://user:HIDDEN@a:1", "--wait", "60s"), settings) == (
        "on the machine of store 4: bkctl backup --part --db PATH --region-map store "
        f"--storage /100%41 --name n --end-ts {TSO} --incremental --filter 'a.*' --no-schemas "
        "--end-key 7A --allow-minority --recovery point-in-time --compression lz4 "
        "--compression-level 0 --sst-max-size 4096 --crypter.method aes128-ctr "
        "--pd 'http://***@a:1' --wait 60s --crypter.key-file FILE"
    )


def test_the_default_file_size_is_not_advised() -> None:
    assert "--sst-max-size" not in advice((), BackupOptions().files.format().settings())
