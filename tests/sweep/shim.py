"""Build the library that records and fails file calls."""

import subprocess
import sysconfig
from pathlib import Path


def build_shim(folder):
    """Return the path of a new `failcall.so` in `folder`, which suits only this Python."""
    shim = folder / "failcall.so"
    sources = [Path(__file__).with_name(name) for name in ("failcall.c", "pystack.c")]
    options = "-std=c23", "-O1", "-shared", "-fPIC", "-Wl,--no-undefined"
    headers = "-isystem", sysconfig.get_path("include")
    subprocess.run(["cc", *options, *headers, "-o", shim, *sources], check=True)
    return shim
