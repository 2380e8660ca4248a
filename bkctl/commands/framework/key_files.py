"""Check that no key file lies in a repository, where every reader of the backups would get it."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from pathlib import Path

from bkctl.commands.parsing.storage_url import parse_storage_option
from bkctl.errors import UsageError
from bkctl.ui.terminal import log

_KEY_FILES = {
    "crypter_key_file": "--crypter.key-file",
    "log_crypter_key_file": "--log.crypter.key-file",
    "log_master_key": "--log.master-key",
}
_WRITTEN = {"backup": "storage", "seal": "storage", "merge": "storage", "copy": "target"}
"""The commands that add backups, and the parameter that says where."""


def check_key_files(command: str, params: Mapping[str, object]) -> None:
    """Raise UsageError if a key file is inside the repository that `command` adds backups to.

    Only warn about any other repository, so that its data stays readable.
    """
    for name, option in _KEY_FILES.items():
        for file in _texts(params.get(name)):
            real = Path(os.path.realpath(file.removeprefix("local://")))
            for place in ("storage", "target", "source", "log_url"):
                if not any(_contains(url, real) for url in _texts(params.get(place))):
                    continue
                message = (
                    f"{option} {file}: the key is inside the repository, so whoever gets the "
                    "backups can decrypt them, and it is lost with them; move the file elsewhere"
                )
                if _WRITTEN.get(command) == place:
                    raise UsageError(message)
                log.warning("key_file", message)


def _texts(value: object) -> Iterator[str]:
    return (str(each) for each in (value if isinstance(value, list | tuple) else [value]) if each)


def _contains(url: str, file: Path) -> bool:
    from bkctl.storage.url import parse_storage

    try:
        # The command itself warns about the options of a URL.
        spec = parse_storage(url) if "://" in url else parse_storage_option(url)
    except UsageError:
        return False  # The command reports it, if it uses this URL.
    return (
        spec.scheme == "local"
        and file.is_relative_to(os.path.realpath(spec.path))
        and os.path.isfile(file)
    )
