"""Read known_hosts files, and skip the lines that cannot be read, as OpenSSH does.

A skipped line grants no trust, but what it was meant to forbid stays forbidden. A key in a
malformed revocation is revoked for all hosts, and a host that a skipped line names is not new.
"""

from __future__ import annotations

import contextlib
import re
from itertools import pairwise
from pathlib import Path

import asyncssh

from bkctl.codec.text.saved_text import decode_text
from bkctl.errors import UsageError
from bkctl.process.files.small import read_small
from bkctl.process.shortage import os_error_reason

_MAX_FILE_BYTES = 16 << 20
_REVOCATION = re.compile(r"(?:^|@) ?revok", re.IGNORECASE)


class KnownHosts:
    """The host keys of some known_hosts files. `keys` has them in the form that asyncssh needs."""

    def __init__(self) -> None:
        self.keys = asyncssh.SSHKnownHosts()
        self._skipped: dict[str, list[str]] = {}

    def load(self, path: Path) -> None:
        """Add the lines of a file; raise UsageError if it cannot be read."""
        try:
            data = read_small(path, _MAX_FILE_BYTES)
        except OSError as e:
            reason = os_error_reason(e)
            raise UsageError(f"cannot read the SSH host keys in {path}: {reason}") from None
        try:
            text = decode_text(data)
        except UnicodeDecodeError:
            text = data.decode("utf-8-sig", errors="replace")
            if text.startswith("\ufffd\ufffd") and "\0" in text:
                raise UsageError(f"{path} is not a valid known_hosts file: bad UTF-16") from None
        for number, line in enumerate(text.split("\n"), 1):
            words = line.split()
            if words and not words[0].startswith("#") and not self._add(words):
                self._skip(f"line {number} of {path}", words)

    def _add(self, words: list[str]) -> bool:
        """Add one line, and return whether it has a public key and is well-formed."""
        end = 4 if words[0].startswith("@") else 3
        has_key = _is_key(" ".join(words[end - 2 : end]))
        try:
            # asyncssh ignores a key whose comment is not ASCII.
            self.keys.load(" ".join(words[:end] if has_key else words))
        except ValueError:
            return False
        return has_key

    def _skip(self, place: str, words: list[str]) -> None:
        self._skipped[place] = words
        revoked = "".join(_REVOCATION.split(" ".join(words), 1)[1:]).split()
        if keys := list(filter(_is_key, map(" ".join, pairwise(revoked)))):
            self.keys.load("\n".join(f"@revoked * {key}" for key in keys))
            del self._skipped[place]

    def has_key_of(self, host: str, address: str, port: int | None) -> bool:
        """Return whether any key or certificate is trusted for a host."""
        keys, authorities, _, certificates, _, subjects, _ = self.keys.match(host, address, port)
        return any((keys, authorities, certificates, subjects))

    def skipped_line_about(
        self, host: str, address: str, port: int | None, key: asyncssh.SSHKey
    ) -> str | None:
        """Return the place of a skipped line that may forbid the `key` of a host, or None."""
        exported = key.export_public_key().decode()
        for place, words in self._skipped.items():
            if words[0].startswith("@") and _REVOCATION.match(words[0]) and len(words) < 4:
                return place  # It is unknown which hosts the line is about.
            for pattern in words[: 2 if words[0].startswith("@") else 1]:
                with contextlib.suppress(ValueError):
                    if asyncssh.SSHKnownHosts(f"{pattern} {exported}").match(host, address, port)[
                        0
                    ]:
                        return place
        return None


def _is_key(text: str) -> bool:
    try:
        asyncssh.import_public_key(text)
    except ValueError:
        return False
    return True
