"""Seal and open the backup.lock of an encrypted backup, and the working files of its run.

    {"host", "pid", ..., "format": 11, "settings": {the public ones}, "sealed": Base64}

`sealed` has the whole claim, the backup's name and a random run ID. Checkpoints and the files of
`--part` are sealed for that ID, so that no file of another run can take their place.
"""

from __future__ import annotations

import base64
import json
import os
from typing import TYPE_CHECKING, Any

from bkctl.codec.text.json_struct import decode
from bkctl.repository.backupmeta.names import KEY_CHECK_SETTING, LOCK_NAME, PART_SETTING

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher

# Set in backup.lock before deletion starts, so that the remains are not mistaken for a resumable
# run. A deletion needs no key.
DELETED_FIELD = "deleted"
_FORMAT = 11
_SEALED, _RUN_ID, _NAME = "sealed", "run_id", "name"
_PUBLIC_SETTINGS = frozenset(
    {"cluster_id", "store_id", "start_ts", "end_ts", "mode", "cf", "base", "merged_from"}
    | {"crypter.method", KEY_CHECK_SETTING, PART_SETTING}
)
_SCOPE = "start_key", "end_key", "filter"


def seal_claim(claim: bytes, name: str, cipher: Cipher | None) -> bytes:
    """Return what backup.lock stores for the JSON `claim` of a new run of backup `name`."""
    if cipher is None:
        return claim
    fields = json.loads(claim)
    whole = json.dumps(fields | {_NAME: name, _RUN_ID: os.urandom(16).hex()}).encode()
    settings = fields["settings"]
    shown = _PUBLIC_SETTINGS.union(() if any(map(settings.get, _SCOPE)) else _SCOPE)
    public = {
        "format": _FORMAT,
        "settings": {each: value for each, value in settings.items() if each in shown},
        _SEALED: base64.b64encode(cipher.seal(whole, LOCK_NAME.encode())).decode(),
    }
    fields.pop("lineages", None)
    return json.dumps(fields | public).encode()


def open_claim(stored: bytes, name: str, cipher: Cipher | None) -> bytes:
    """Return the whole claim if `cipher` has sealed it, and otherwise what backup.lock shows.

    The result has a run ID only if the claim was sealed with this key for the backup `name`.
    """
    public = _fields(stored)
    whole = _unsealed(public.get(_SEALED), cipher)
    if not whole and _RUN_ID not in public:
        return stored
    fields = whole or public
    if whole.get(_NAME) != name:
        del fields[_RUN_ID]
    if DELETED_FIELD in public:
        fields[DELETED_FIELD] = True
    return json.dumps(fields).encode()


def run_id_in(claim: bytes | None) -> str:
    """Return the run ID in a result of `open_claim`, or "" if the claim is not authenticated."""
    return str(_fields(claim or b"").get(_RUN_ID, ""))


class RunSeal:
    """Seals the working files of one run of an encrypted backup.

    `claim` is a result of `open_claim`. If it is not authenticated, no file can be opened.
    """

    def __init__(self, cipher: Cipher, claim: bytes | None) -> None:
        self.cipher, self._run_id = cipher, run_id_in(claim)

    def seal(self, data: bytes, name: str) -> bytes:
        """Return what the object `name` stores for `data`."""
        return self.cipher.seal(data, self._context(name))

    def unseal(self, stored: bytes, name: str) -> bytes | None:
        """Return the data of the object `name`, or None unless this run has written it there."""
        return self.cipher.unseal(stored, self._context(name)) if self._run_id else None

    def _context(self, name: str) -> bytes:
        return f"run {self._run_id} {name}".encode()


def _fields(claim: bytes) -> dict[str, Any]:
    try:
        return decode(claim, dict[str, Any])
    except ValueError:
        return {}  # br writes plain text.


def _unsealed(sealed: object, cipher: Cipher | None) -> dict[str, Any]:
    if cipher is None or not isinstance(sealed, str):
        return {}
    try:
        whole = cipher.unseal(base64.b64decode(sealed), LOCK_NAME.encode())
    except ValueError:
        return {}
    return json.loads(whole) if whole else {}
