"""Remove files from a real log backup: each command gives the true result, or does not exit 0."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from bkctl.codec.proto.log_backup_pb2 import Metadata
from bkctl.codec.tso import format_ts
from tests.restore.rows import rows_of
from tests.support.console import bkctl
from tests.support.oracles import require_shared
from tests.support.real_stores import real_backups
from tests.support.soak import IS_SOAK

pytestmark = pytest.mark.thorough


def take_log(folder: Path, source: Path | None = None) -> Path:
    """Copy a real log, and link its base backup beside it."""
    source = source or real_backups()
    folder.with_name("full").symlink_to(source / "full")
    shutil.copytree(source / "log", folder, copy_function=shutil.copyfile)
    for each in (folder, *folder.rglob("*")):
        each.chmod(0o700)
    return folder


def run(command: str, log: Path, out: Path, *options: object) -> tuple[int, object]:
    """Return the exit code and the data of a command."""
    source = ("--storage", log.with_name("full"), "--log", log, *options)
    shutil.rmtree(out, ignore_errors=True)
    if command == "export":
        code = bkctl("export", *source, "--to", out, "--format", "csv", "--jobs", 1).code
        files = out.glob("*.csv")
        return code, {(f.name, line) for f in files for line in f.read_bytes().splitlines()}
    if command == "restore":
        code = bkctl("restore", *source, "--to", out, "--allow-gaps").code
        return code, rows_of(out) if out.exists() else None
    if command == "scan":
        outcome = bkctl("scan", *source, "--start-key", "shop.customers_r", "--limit", 0)
    else:
        base = bkctl("show", *source[:2], "--json").document
        extra = ("--format", "jsonl") if command == "changes" else ("--filter", "shop.*")
        outcome = bkctl(command, *source, "--start-ts", base["end_ts"], *extra)
    return outcome.code, outcome.stdout


@pytest.mark.parametrize(
    "command", ["export", "scan", "restore", "changes"] if IS_SOAK else ["export"]
)
def test_every_single_removal(tmp_path: Path, command: str) -> None:
    log, out, aside = take_log(tmp_path / "log"), tmp_path / "out", tmp_path / "aside"
    code, truth = run(command, log, out)
    assert (code, bool(truth)) == (0, True)
    files = sorted(each for each in log.rglob("*") if each.is_file())
    others = [each for each in files if each.suffix not in (".log", ".meta")]
    for file in files if IS_SOAK else [*files[10 :: len(files) // 3], *others[1:]]:
        file.rename(aside)
        code, found = run(command, log, out)
        assert code in (2, 5) or (code, found) == (0, truth), file
        if command == "export":
            is_valid = bkctl("verify", "--log", log, "--level", "size").code == 0
            assert not is_valid or code == 0, file
        aside.rename(file)


@pytest.mark.parametrize("command", ["export", "scan", "restore"] if IS_SOAK else ["export"])
def test_skip_damaged_reads_a_log_without_metadata(tmp_path: Path, command: str) -> None:
    log, out = take_log(tmp_path / "log"), tmp_path / "out"
    code, truth = run(command, log, out, "--skip-damaged")
    assert (code, bool(truth)) == (0, True)
    shutil.rmtree(log / "v1/backupmeta")
    assert run(command, log, out, "--skip-damaged") == (8, truth)


@pytest.mark.parametrize("command", ["export", "restore"])
def test_skip_damaged_saves_the_true_rows_beside_a_corrupt_base(tmp_path: Path, command) -> None:
    log, out = shutil.copytree(real_backups(), tmp_path / "copy") / "log", tmp_path / "out"

    def read(*options):
        code, found = run(command, log, out, *options)
        return code, set(found.items()) if isinstance(found, dict) else found

    (usual, truth), losses = read(), []
    assert usual == (8 if command == "restore" else 0)  # The log lacks an index.
    files = sorted(log.with_name("full").rglob("*.sst"), key=lambda each: -each.stat().st_size)
    for file in files if IS_SOAK else [e for e in files if e.name.endswith("_write.sst")][:4]:
        intact = file.read_bytes()
        file.write_bytes(bytes(len(intact)))
        code, found = read("--skip-damaged")
        assert (code, found) == (usual, truth) or (code == 8 and found <= truth), file
        assert len(found) > len(truth) / 2
        losses.append(code == 8 and found < truth)
        file.write_bytes(intact)
    assert any(losses)


def test_a_corrupt_file_costs_only_its_tables_and_later_times(tmp_path: Path) -> None:
    log, out = take_log(tmp_path / "log", require_shared() / "pitr"), tmp_path / "out"
    _, truth = run("export", log, out)
    meta = sorted(log.glob("v1/backupmeta/*"))[11]
    group = Metadata.FromString(meta.read_bytes()).file_groups[0]
    with (log / group.path).open("r+b") as file:
        file.seek(2000)
        file.write(b"XXXX")
    code, found = run("export", log, out, "--skip-damaged")
    listed = next(out.glob("damaged*")).read_text()
    assert (code, group.path in listed, len(found) > len(truth) * 0.9) == (8, True, True)
    assert all(name.split(".")[1] in listed for name, _ in found ^ truth)
    verified = bkctl("verify", "--log", log, "--json")
    intact_to = verified.document["end_ts"]
    assert (verified.code, intact_to) == (5, min(each.min_ts for each in group.parts) - 1)
    assert f"damaged after {format_ts(intact_to)}" in verified.document["notices"][0]
    for later in log.glob("v1/*/02/1/schema-meta/*"):
        later.unlink()
    assert run("export", log, out, "--at", intact_to)[0] == 0


def test_a_restore_lists_the_keys_of_a_damaged_log_as_lost(tmp_path: Path) -> None:
    log = take_log(tmp_path / "log")
    shutil.rmtree(log / "v1/backupmeta")
    source = ("--storage", log.with_name("full"), "--log", log, "--skip-damaged")
    target = ("--to", tmp_path / "out", "--filter", "shop.customers", "--allow-gaps")
    document = bkctl("restore", *source, *target, "--dry-run", "--json").document
    assert document["lost"]
    assert all("shop.customers" in each["tables"] for each in document["lost"])
    assert document["uncertain"]
