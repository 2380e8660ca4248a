"""First mistakes lead to the right command, and a refused job is reported."""

import shlex

import pytest

from tests.support.console import bkctl

PD = "--pd 127.0.0.1:1"


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        (f"backup {PD} --storage repo", "--topology NAME"),
        (f"backup full {PD} --storage repo", "run bkctl backup --topology"),
        (f"backup full {PD} -s repo", "use --storage"),
        ("backup full -u 127.0.0.1:1 --storage repo", "use --pd"),
        (f"backup db --db shop {PD} --storage repo", "--filter 'DB.*'"),
        (f"backup table --db shop --table orders {PD} --storage repo", "--filter DB.TABLE"),
        (f"backup raw {PD} --storage repo", "--raw"),
        ("backup --topology prod --storage repo --lastbackupts 1", "--incremental"),
        ("backup --topology prod --storage repo --backupts 1", "use --end-ts"),
        ("backup --topology prod --storage repo --ratelimit 128", "--rate-limit with a unit"),
        ("backup --topology prod --storage repo --checksum=false", "--confirm"),
        ("backup --topology prod --storage repo --s3.endpoint x", "?endpoint="),
        (f"restore full {PD} --storage repo", "run bkctl restore latest"),
        (f"restore db --db shop {PD} --storage repo", "--tidb HOST:4000 --filter 'DB.*'"),
        (f"restore table --db shop --table orders {PD} --storage repo", "--filter DB.TABLE"),
        (f"restore point {PD} --storage log --full-backup-storage repo", "--log URL --at TIME"),
        ("restore --storage repo --tidb 127.0.0.1:1 --filter shop.orders", "add --pd"),
        (f"log status {PD}", "Keep using br log"),
        ("debug checksum -s repo", "bkctl verify"),
        ("backup --topology prod --dry-run", "use bkctl ranges"),
        ("backup prod --storage repo", "run bkctl backup --topology prod"),
        ("backup prod", "run bkctl backup --topology prod"),
        ("version", "bkctl --version"),
    ],
)
def test_a_command_of_br_leads_to_that_of_bkctl(tmp_path, monkeypatch, line, advice):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "repo").mkdir()
    done = bkctl(*shlex.split(line))
    assert (done.code, advice in done.stderr) == (2, True), done.stderr


@pytest.mark.parametrize("command", ["backup", "seal", "verify", "prune", "status"])
@pytest.mark.parametrize(
    "refused",
    [("--config", "absent.toml"), ("--log-file", "absent/log"), ("--log-format", "x"), ("--to",)],
)
def test_a_refusal_runs_the_hook_once_and_writes_the_metrics(
    tmp_path, monkeypatch, command, refused
):
    monkeypatch.chdir(tmp_path)
    hooks = "--on-failure", "echo $BKCTL_EXIT_CODE >>alarm", "--metrics-file", "job.prom"
    assert bkctl(command, *hooks, *refused).code == 2
    if refused == ("--to",):  # The command line cannot be parsed.
        assert not list(tmp_path.iterdir())
    else:
        assert (tmp_path / "alarm").read_text() == "2\n"
        assert "_last_run_exit_code 2" in (tmp_path / "job.prom").read_text()


@pytest.mark.parametrize("command", ["backup", "list", "verify", "restore"])
@pytest.mark.parametrize(
    "stray",
    [
        "s3://KEY:top/secret@bucket/x",
        "ks3://KEY:top/secret@bucket",
        "AccountName=a;AccountKey=top/secret==;Suffix=b",
    ],
)
def test_a_stray_secret_is_masked(tmp_path, command, stray):
    done = bkctl(command, "--storage", tmp_path, stray)
    assert (done.code, "top" in done.stderr.replace("topology", "")) == (2, False), done.stderr
