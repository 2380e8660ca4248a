"""Build bkctl, all its extras and CPython as one file (`make single-file`).

`bkctl/process/host/single_file.py` describes the file. The layer with CPython and the wheels is
cached, so that a build after a change in bkctl takes seconds.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import os
import platform
import shutil
import subprocess
import tempfile
from pathlib import Path

import bkctl
from examples.rescue import archive, pins, runtime

CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "bkctl" / "rescue"


def compile_bytecode(tree: Path) -> None:
    """Compile the modules below `tree` with the locked CPython of this machine's architecture."""
    python = runtime.conda_packages(platform.machine(), CACHE)
    subprocess.run(
        [
            *(python["python"] / f"bin/python{pins.PYTHON}", "-BS", "-Wignore", "-m", "compileall"),
            *("-q", "--invalidation-mode=unchecked-hash", "-s", tree, tree / "lib"),
        ],
        env={
            "PYTHONHASHSEED": "0",
            "LD_LIBRARY_PATH": ":".join(str(each / "lib") for each in python.values()),
        },
        cwd=tree,
        check=True,
    )


def runtime_layer(machine: str, level: int) -> Path:
    """Return the layer with CPython and the wheels, after building it if it is not cached."""
    inputs = [
        *(pins.conda_lock(machine), pins.wheel_lock(machine)),
        *sorted(pins.HERE.glob("*.py")),
    ]
    key = hashlib.sha256(b"".join(path.read_bytes() for path in inputs)).hexdigest()[:16]
    layer = CACHE / f"layer-{machine}-{level}-{key}"
    if layer.exists():
        return layer
    with tempfile.TemporaryDirectory(dir=CACHE) as temporary:
        tree, new = Path(temporary, "tree"), Path(temporary, "layer")
        minor = runtime.lay_out(machine, tree, CACHE)
        if minor > pins.GLIBC_MINOR:
            raise SystemExit(f"a package needs glibc 2.{minor}, not 2.{pins.GLIBC_MINOR}")
        compile_bytecode(tree)
        archive.write_layer(tree, new, level)
        (new / "glibc").write_text(str(minor))
        for old in CACHE.glob(f"layer-{machine}-{level}-*"):
            shutil.rmtree(old)
        return new.rename(layer)


def lay_out_bkctl(tree: Path) -> None:
    """Create the directory `tree` with bkctl, its manual and the scripts that start it."""
    site, payload = tree / runtime.SITE, pins.HERE / "payload"
    hidden = shutil.ignore_patterns("__pycache__", ".*")
    shutil.copytree(pins.ROOT / "bkctl", site / "bkctl", ignore=hidden)
    manual = site / "bkctl" / "manual"
    for part in ("docs", "examples/fleet", "examples/nightly", "examples/policies"):
        shutil.copytree(pins.ROOT / part, manual / part, ignore=hidden)
    for page in ("README.md", "CHANGELOG.md", "CONTRIBUTING.md", "examples/read_backup.py"):
        shutil.copy(pins.ROOT / page, manual / page)
    info = site / f"bkctl-{bkctl.__version__}.dist-info"
    for source, folder in [
        (payload / "sitecustomize.py", site),
        (payload / "check.py", tree / "libexec"),
        (payload / "python", tree / "bin"),
        (payload / "bkctl", tree / "bin"),
        (pins.ROOT / "LICENSE", tree / "licenses/bkctl"),
    ]:
        folder.mkdir(parents=True, exist_ok=True)
        shutil.copy(source, folder)
    for script in (tree / "bin").iterdir():
        script.chmod(0o700)
    info.mkdir()
    (info / "METADATA").write_text(
        f"Metadata-Version: 2.1\nName: bkctl\nVersion: {bkctl.__version__}\n"
    )
    origin = {"url": "", "vcs_info": {"vcs": "git", "commit_id": bkctl.build_commit()}}
    (info / "direct_url.json").write_text(json.dumps(origin))


def build(machine: str, level: int) -> Path:
    """Write the file for `machine` to the directory dist, and return its path."""
    target = pins.ROOT / "dist" / f"bkctl-{bkctl.__version__}-{machine}"
    target.parent.mkdir(exist_ok=True)
    CACHE.mkdir(parents=True, exist_ok=True)
    base = runtime_layer(machine, level)
    with tempfile.TemporaryDirectory() as temporary:
        tree, own = Path(temporary, "tree"), Path(temporary, "layer")
        lay_out_bkctl(tree)
        compile_bytecode(tree)
        archive.write_layer(tree, own, level)
        minor = int((base / "glibc").read_text())
        archive.write_file(
            [base, own], target, version=bkctl.__version__, machine=machine, glibc_minor=minor
        )
    return target


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("machines", nargs="+", choices=pins.MACHINES)
    parser.add_argument("--level", type=int, choices=range(1, 10), default=6, help="gzip's level")
    given = parser.parse_args()
    if platform.system() != "Linux" or platform.machine() not in pins.MACHINES:
        parser.error(f"the build needs Linux on {' or '.join(pins.MACHINES)}")
    for each in given.machines:
        print(build(each, given.level).relative_to(pins.ROOT))
