"""Tests the commands, systemd units, schedules and alerts in examples/nightly."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from bkctl.cli import app
from bkctl.codec.tso import parse_timestamp
from bkctl.commands.framework.config_file import load_config
from bkctl.regions import pd
from bkctl.ui.metrics.backup_metrics import FAMILIES
from bkctl.ui.metrics.task_metrics import FINDINGS, TASK_FAMILIES
from examples.tikv_store import TikvStore
from tests.conftest import SampleStore
from tests.support.console import NO_HOME
from tests.support.examples.yaml_files import load_yaml
from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.orphans import HOUR
from tests.support.fake_cluster.records import Lock
from tests.support.oracles import ROOT

NIGHTLY = ROOT / "examples" / "nightly"
SCRIPT = NIGHTLY / "bkctl-nightly.sh"
NAMES = {f"bkctl_backup_{family.name}" for family in FAMILIES} | {
    f"bkctl_{command}_{family.name}"
    for command in ("verify", "prune", "status")
    for family in TASK_FAMILIES
}
NAMES |= {f"bkctl_{command}_{FINDINGS.name}" for command in ("verify", "doctor")}


def tool(name: str, package: str) -> str:
    found = shutil.which(name)
    if found is None:
        pytest.skip(f"{name} is not installed (Debian's {package})")
    return found


def run(*command: object, **settings: Any) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [str(word) for word in command], capture_output=True, text=True, **settings
    )


@pytest.mark.parametrize("command", ["backup", "prune", "verify", "list"])
def test_the_configuration_is_good_for_every_command(
    command: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    parsed = load(command, NIGHTLY / "bkctl.toml")
    assert parsed["storage"].startswith("gcs://")
    assert parsed["log_format"] == "json"
    assert ("metrics_file" in parsed) == (command != "list")


def load(command: str, path: Path) -> dict[str, Any]:
    import typer

    group: Any = typer.main.get_command(app)
    parent = group.make_context("bkctl", [command], resilient_parsing=True)
    context = type(parent)(group.get_command(parent, command), info_name=command, parent=parent)
    load_config(context, path)
    found: dict[str, Any] = context.default_map
    return found


@pytest.fixture
def host(tmp_path: Path, sample_store: SampleStore) -> dict[str, str]:
    """Return an environment for the nightly script, with a configuration and bkctl on the PATH."""
    (tmp_path / "bin").mkdir()
    program = tmp_path / "bin" / "bkctl"
    program.write_text(f'#!/bin/sh\nexec {sys.executable} -m bkctl "$@"\n')
    program.chmod(0o755)
    with TikvStore(sample_store.path) as store:
        recently = parse_timestamp("-1h")  # A store without recent commits would be stale.
        store.must_prewrite_put(b"recent", b"value", b"recent", recently)
        store.must_commit(b"recent", recently, recently + 1)
    config = (NIGHTLY / "bkctl.toml").read_text()
    config = re.sub("^db = .*$", f'db = "{sample_store.path}"', config, flags=re.M)
    config = re.sub(
        "^region-map = .*$", f'region-map = "{sample_store.region_map}"', config, flags=re.M
    )
    config = re.sub("^storage = .*$", f'storage = "{tmp_path}/repo"', config, flags=re.M)
    config = config.replace("/var/lib/prometheus/node-exporter", str(tmp_path))
    config = config.replace("logger --tag bkctl --priority user.err", f"echo >>{tmp_path}/logged")
    (tmp_path / "bkctl.toml").write_text(config)
    assert pd.load(sample_store.region_map)
    return {
        "PATH": f"{tmp_path}/bin:{os.environ['PATH']}",
        "HOME": NO_HOME,
        "PYTHONPATH": str(ROOT),
        "BKCTL_CONFIG": str(tmp_path / "bkctl.toml"),
    }


@pytest.mark.thorough
def test_the_script_runs_its_nightly_and_weekly_tasks(host: dict[str, str], tmp_path: Path) -> None:
    host = host | {"BKCTL_LOG_FILE": str(tmp_path / "log")}
    for _night in range(2):
        done = run("/bin/sh", SCRIPT, env=host)
        assert (done.returncode, done.stdout, done.stderr) == (0, "", "")
    backups = sorted(path.parent.name for path in (tmp_path / "repo").glob("*/backupmeta"))
    assert [name.rpartition("-")[2] for name in backups] == ["full", "incr"]
    assert (tmp_path / "bkctl.prom").exists()
    assert not (tmp_path / "logged").exists()
    done = run("/bin/sh", SCRIPT, "verify", env=host)
    assert (done.returncode, done.stdout, done.stderr) == (0, "", "")
    logged = (tmp_path / "log").read_text()
    assert [logged.count(f'"event": "{name}"') for name in ("published", "verified")] == [2, 2]


@pytest.mark.thorough
def test_a_dead_clients_lock_does_not_stop_a_nightly_backup(
    host: dict[str, str], tmp_path: Path
) -> None:
    with Cluster(tmp_path / "cluster", stores=1) as cluster:
        start_ts = cluster.now() - HOUR
        cluster.commit(b"old", start_ts, start_ts + 1, b"value")
        # A later commit shows that the store has every write up to the backup's end.
        cluster.commit(b"old", cluster.now(), cluster.now(), b"value")
        cluster.lock(b"key", Lock("P", b"gone", start_ts, short_value=b"never"))
        config = tmp_path / "bkctl.toml"
        example = config.read_text()
        assert '# pd = "http://pd:2379"' in example
        config.write_text(
            re.sub("^region-map = .*$", 'region-map = "store"', example, flags=re.M).replace(
                '# pd = "http://pd:2379"', f'pd = "http://{cluster.pd_address}"'
            )
        )
        done = run("/bin/sh", SCRIPT, env=host | {"BKCTL_DB": str(cluster.store_path(1))})
        assert (done.returncode, done.stdout, done.stderr) == (0, "", "")
        assert not cluster.locks()
        assert cluster.contents() == {b"old": b"value"}


@pytest.mark.thorough
def test_a_failed_nightly_backup_is_logged_and_skips_pruning(
    host: dict[str, str], tmp_path: Path
) -> None:
    done = run("/bin/sh", SCRIPT, env=host | {"BKCTL_DB": "/nonexistent"})
    assert done.returncode == 2
    assert "failed, exit code 2" in (tmp_path / "logged").read_text()
    assert "removed" not in done.stdout


def test_every_scheduled_command_prints_only_warnings() -> None:
    fleet = (each for each in (ROOT / "examples" / "fleet").iterdir() if each.stem != "rescue")
    pages = (ROOT / name for name in ("README.md", "docs/tutorial.md", "docs/point-in-time.md"))
    files = [SCRIPT, *fleet, *pages]
    pattern = r"^(?: +(?:bkctl|run) \w|\d+ \d+ \* .*bkctl | +command: \[bkctl,).*"
    for file in files:
        commands = re.findall(pattern, file.read_text(), re.M)
        assert commands, file
        assert all("--warnings-only" in command for command in commands), file


def test_the_script_refuses_unknown_arguments() -> None:
    done = run("/bin/sh", SCRIPT, "restore")
    assert (done.returncode, done.stdout) == (2, "")
    assert os.access(SCRIPT, os.X_OK)


def test_the_crontab_has_a_time_a_user_and_our_script() -> None:
    entries = [
        line
        for line in (NIGHTLY / "crontab").read_text().splitlines()
        if line and not line.startswith("#") and "=" not in line.split()[0]
    ]
    assert len(entries) == 3
    for entry in entries:
        *times, user, command = entry.split(None, 6)
        assert len(times) == 5
        assert all(re.fullmatch(r"\*|\d+", time) for time in times)
        assert user == "root"
        assert command.startswith(f"/usr/local/bin/{SCRIPT.name}")
        assert "%" not in command, "cron takes it for a new line"
        assert run("/bin/sh", "-n", "-c", command).returncode == 0


def test_cron_accepts_the_crontab(tmp_path: Path) -> None:
    # A user's table has no column for the user.
    table = re.sub(r"^((?:\S+ ){5})root ", r"\1", (NIGHTLY / "crontab").read_text(), flags=re.M)
    (tmp_path / "table").write_text(table)
    crontab = tool("crontab", "cron")
    if "-T" not in run(crontab, "--help").stderr:
        pytest.skip("this crontab cannot check a file (cronie's -T)")
    done = run(crontab, "-T", tmp_path / "table")
    assert done.returncode == 0, done.stderr


def test_systemd_accepts_the_units(tmp_path: Path) -> None:
    analyze = tool("systemd-analyze", "systemd")
    units = []
    for unit in sorted((*NIGHTLY.glob("*.service"), *NIGHTLY.glob("*.timer"))):
        text = unit.read_text()
        assert "bkctl-nightly.sh" in text or unit.suffix == ".timer"
        units.append(tmp_path / unit.name)
        units[-1].write_text(text.replace(f"/usr/local/bin/{SCRIPT.name}", str(SCRIPT)))
    assert len(units) == 4
    done = run(analyze, "verify", *units)
    assert (done.returncode, done.stderr) == (0, "")
    for timer in NIGHTLY.glob("*.timer"):
        (when,) = re.findall("^OnCalendar=(.*)$", timer.read_text(), re.M)
        assert run(analyze, "calendar", when).returncode == 0


@pytest.mark.parametrize("version", ["1.27", "1.30"])
def test_kubernetes_accepts_the_objects(version: str) -> None:
    validate = pytest.importorskip(
        "kubernetes_validate", reason="kubernetes-validate is not installed"
    ).validate
    objects = load_yaml(NIGHTLY / "kubernetes.yaml")
    assert [each["kind"] for each in objects] == ["Secret", "ConfigMap", "CronJob"]
    for each in objects + load_yaml(NIGHTLY.parent / "fleet" / "tidb-operator.yaml"):
        validate(each, version, strict=True)


@pytest.mark.parametrize("file", ["nightly/kubernetes.yaml", "fleet/tidb-operator.yaml"])
def test_finished_jobs_release_the_volume_claim(file: str) -> None:
    jobs = [each for each in load_yaml(NIGHTLY.parent / file) if each["kind"] == "CronJob"]
    assert {job["spec"]["jobTemplate"]["spec"]["ttlSecondsAfterFinished"] for job in jobs} == {600}


def test_the_cronjobs_volumes_and_paths_are_consistent(tmp_path: Path) -> None:
    secret, config, job = load_yaml(NIGHTLY / "kubernetes.yaml")
    pod = job["spec"]["jobTemplate"]["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    mounts = {mount["name"]: mount for mount in container["volumeMounts"]}
    volumes = {volume["name"]: volume for volume in pod["volumes"]}
    assert mounts.keys() == volumes.keys()
    assert mounts["store"]["readOnly"]
    assert volumes["store"]["persistentVolumeClaim"]["readOnly"]
    assert volumes["gcs"]["secret"]["secretName"] == secret["metadata"]["name"]
    assert volumes["config"]["configMap"]["name"] == config["metadata"]["name"]
    path = tmp_path / "bkctl.toml"
    path.write_text(config["data"]["bkctl.toml"])
    parsed = load("backup", path)
    assert parsed["db"] == [mounts["store"]["mountPath"]]
    assert parsed["work_dir"] == mounts["work"]["mountPath"]
    assert parsed["metrics_file"].startswith(mounts["metrics"]["mountPath"])
    key_file = f"{mounts['gcs']['mountPath']}/{next(iter(secret['stringData']))}"
    assert parsed["storage"].endswith(f"credentials-file={key_file}")
    # A mount within another one that is read-only has no directory to be mounted on.
    places = [mount["mountPath"] for mount in mounts.values()]
    assert not any(a != b and a.startswith(f"{b}/") for a in places for b in places)


def rules() -> list[dict[str, Any]]:
    (document,) = load_yaml(NIGHTLY / "alerts.yml")
    return [rule for group in document["groups"] for rule in group["rules"]]


def test_alerts_use_only_existing_metrics() -> None:
    for rule in rules():
        used = set(re.findall(r"\bbkctl_\w+", str(rule)))
        assert used, rule["alert"]
        assert used <= NAMES, rule["alert"]
        assert rule["annotations"].keys() == {"summary", "description"}
    (tests,) = load_yaml(NIGHTLY / "alerts_test.yml")
    series = [each["series"] for test in tests["tests"] for each in test["input_series"]]
    assert {name.partition("{")[0] for name in series} <= NAMES
    tried = {each["alertname"] for test in tests["tests"] for each in test["alert_rule_test"]}
    assert tried == {rule["alert"] for rule in rules()}


def test_promtool_accepts_the_alerts_and_their_tests_pass() -> None:
    promtool = tool("promtool", "prometheus")
    for command in (["check", "rules", "alerts.yml"], ["test", "rules", "alerts_test.yml"]):
        done = run(promtool, *command, cwd=NIGHTLY)
        assert done.returncode == 0, done.stdout + done.stderr
