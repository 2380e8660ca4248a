"""A simulation step that damages metadata in a copy of the repository, and then prunes it."""

import os
import shutil

from msgspec.structs import replace

from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.report_replica import ReplicaNote
from bkctl.repository.catalog.listing import read_catalog
from bkctl.storage.local import LocalStorage
from tests.system.simulation.site import WrongError

_REPLICAS = tuple(ReplicaNote(10_000 + n, "complete", "voter") for n in range(1000))


def prune_after_damage(site, dice):
    """Check that prune keeps all that it would keep if the damaged backups did not exist."""
    if len(site.here) < 2:
        return
    damaged, control = site.folder / "damaged", site.folder / "control"
    for each in (damaged, control):
        shutil.rmtree(each, ignore_errors=True)
    shutil.copytree(site.repository, damaged)
    keys = {each.name: each.crypter for each in site.here.values()}
    for name in list(keys)[-4:] if dice.random() < 0.7 else ():  # This gives several chains.
        words = "--storage", damaged, "--name", f"m{name}", "--jobs", 1, *keys[name]
        site.bkctl("merge", name, *words)
        if f"m{name}" in _names(damaged):
            keys[f"m{name}"] = keys[name]
    _enlarge_reports(damaged, keys, fills_cache=dice.random() < 0.7)
    before = _contents(site, damaged, keys)
    for name in dice.sample(list(keys)[-4:], dice.choice((1, 1, 2))):
        path = damaged / name / dice.choice(("backupmeta", "report.json"))
        site.say(f"{name}/{path.name} is damaged")
        _damage(path, dice)
    shutil.copytree(damaged, control)
    for name, found in _contents(site, damaged, keys).items():
        if found != before[name]:
            shutil.rmtree(control / name)
    if dice.random() < 0.5:
        site.bkctl("verify", "--all", "--storage", damaged, "--jobs", 1)
    rule = dice.choice(("--keep-last", "--keep-daily")), dice.randint(1, 3)
    for each in (damaged, control):
        site.bkctl("prune", "--storage", each, *rule)
    if lost := _names(control) - _names(damaged):
        raise WrongError("prune prefers a damaged backup", f"to {min(lost)}")


def _enlarge_reports(repository, names, *, fills_cache):
    """Give the reports a real cluster's size, from which commands use caches and shortcuts."""
    with LocalStorage(repository) as storage:
        for name in names:
            report = BackupDir(storage, name).read_report()
            report = replace(report, replicas=report.replicas + _REPLICAS)
            storage.write(f"{name}/report.json", report.to_json())
        read_catalog(storage, fills_cache=fills_cache)


def _damage(path, dice):
    data, times = bytearray(path.read_bytes()), path.stat()
    at = dice.randrange(len(data))
    if dice.random() < 0.3:
        del data[at:]
    else:
        data[at] ^= 1 << dice.randrange(8)
    path.write_bytes(data)
    os.utime(path, ns=(times.st_atime_ns, times.st_mtime_ns))


def _contents(site, repository, keys):
    words = "--storage", repository, "--limit", 0, "--start-key", "00", "--end-key", "FF"
    scans = {name: site.bkctl("scan", name, *words, *key) for name, key in keys.items()}
    return {name: (done.code, done.stdout) for name, done in scans.items()}


def _names(repository):
    return {path.parent.name for path in repository.glob("*/backupmeta")}
