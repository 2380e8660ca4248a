"""Add the shared libraries that the single file's programs need, and find their oldest glibc."""

from __future__ import annotations

import re
import shutil
from collections.abc import Mapping
from pathlib import Path

from elftools.elf.constants import SH_FLAGS
from elftools.elf.elffile import ELFFile
from elftools.elf.enums import ENUM_SH_TYPE_BASE

GLIBC = re.compile(r"(lib(c|m|dl|rt|util|pthread|resolv)|ld-linux-[\w-]+)\.so\.\d")
"""The only libraries that come from the host."""


def _is_elf(path: Path) -> bool:
    with path.open("rb") as file:
        return file.read(4) == b"\x7fELF"


def _needs(path: Path) -> tuple[list[str], list[str]]:
    """Return the libraries and the symbol versions that an ELF file needs."""
    with path.open("rb") as file:
        elf = ELFFile(file)
        libraries = [
            tag.needed
            for section in elf.iter_sections("SHT_DYNAMIC")
            for tag in section.iter_tags("DT_NEEDED")
        ]
        versions = [
            version.name
            for section in elf.iter_sections("SHT_GNU_verneed")
            for _, needed in section.iter_versions()
            for version in needed
        ]
    return libraries, versions


def _blank_debug_sections(path: Path) -> None:
    """Fill the debug information with zeros, which compress to nothing.

    Unlike `strip`, this works for every architecture and moves nothing that the loader reads.
    """
    with path.open("r+b") as file:
        elf = ELFFile(file)
        for number, section in enumerate(list(elf.iter_sections())):
            is_loaded = section["sh_flags"] & SH_FLAGS.SHF_ALLOC
            is_debug = section.name.startswith(".debug_") and section["sh_type"] == "SHT_PROGBITS"
            if is_debug and not is_loaded:
                file.seek(section["sh_offset"])
                file.write(bytes(section["sh_size"]))
                file.seek(elf["e_shoff"] + number * elf["e_shentsize"] + 4)  # sh_type
                file.write(ENUM_SH_TYPE_BASE["SHT_NOBITS"].to_bytes(4, "little"))


def complete(tree: Path, available: Mapping[str, Path]) -> int:
    """Copy the `available` libraries that the ELF files in `tree` need to `tree`/lib.

    Also blank their debug information. Return the highest minor version of glibc 2 that any symbol
    needs.
    """
    pending = [path for path in tree.rglob("*") if path.is_file() and _is_elf(path)]
    present = {path.name for path in pending}
    minor = 0
    while pending:
        path = pending.pop()
        _blank_debug_sections(path)
        libraries, versions = _needs(path)
        for version in versions:
            if match := re.match(r"GLIBC_2\.(\d+)", version):
                minor = max(minor, int(match[1]))
        for name in libraries:
            if name in present or GLIBC.fullmatch(name):
                continue
            if name not in available:
                raise SystemExit(f"{path} needs {name}, which no locked package contains")
            pending.append(Path(shutil.copy(available[name], tree / "lib" / name)))
            present.add(name)
    return minor
