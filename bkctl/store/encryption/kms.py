"""Read the unwrapped key of a store whose master key is in a KMS, and explain how to get it.

TiKV asks the KMS for one 32-byte data key, and uses it exactly like a master key from a file. It
saves the vendor and the wrapped key, as the KMS returned it, in the metadata of `key.dict`. Each
store has its own key. bkctl never contacts a KMS.

Source: TiKV's components/encryption, master_key/kms.rs, and components/cloud/*/src/kms.rs.
"""

from __future__ import annotations

import base64
import shlex
from pathlib import Path

from bkctl.codec.text.saved_text import decode_text
from bkctl.store.datadir.tikv_config import TikvConfig

KEY_SIZE = 32


def parse_data_key(content: bytes) -> bytes | None:
    """Return the key in a file that has it as raw bytes, hexadecimal or Base64; None if invalid."""
    if len(content) >= KEY_SIZE and content[KEY_SIZE:] in (b"", b"\n", b"\r\n"):
        return content[:KEY_SIZE]
    try:
        text = "".join(decode_text(content).split()).strip('"')
        if len(digits := text.removeprefix("0x")) == 2 * KEY_SIZE:
            key = bytes.fromhex(digits)
        else:
            key = base64.b64decode(text.rstrip("=") + "=", b"-_", validate=True)
    except ValueError:
        return None
    return key if len(key) == KEY_SIZE else None


def unwrap_advice(vendor: str, wrapped: bytes, config: TikvConfig | None, dictionary: Path) -> str:
    """Return a message that tells the user how to have the KMS decrypt a store's data key.

    `wrapped` is the encrypted key from the key dictionary at `dictionary`. For a known KMS
    `vendor`, the message ends with the shell command to run.
    """
    if not wrapped:
        return (
            "the file has no wrapped key, so specify a saved copy of the key with --data-key FILE"
        )
    text, file = base64.b64encode(wrapped).decode(), f"data-{wrapped[-4:].hex()}.key"
    command = _unwrap_command(vendor.lower(), text, config or TikvConfig(dictionary))
    if command is None:
        return (
            "have the KMS decrypt the wrapped key, and specify the result with --data-key FILE. "
            f"The wrapped key in Base64 is {text}"
        )
    missing = " (replace the words in capitals)" if "YOUR_" in command else ""
    return (
        f"add --data-key {file} after unwrapping the store's data key with this command{missing}: "
        f"(umask 077; {command} > {file})"
    )


def _unwrap_command(vendor: str, wrapped: str, config: TikvConfig) -> str | None:
    key, piped = config.kms_key, f"echo {wrapped} | base64 -d |"
    if vendor == "aws":
        # The wrapped key identifies its KMS key, but not the region.
        region = f" --region {shlex.quote(config.kms_region)}" if config.kms_region else ""
        return (
            f"{piped} aws kms decrypt{region} --ciphertext-blob fileb:///dev/stdin "
            "--query Plaintext --output text"
        )
    if vendor == "gcp":
        name = shlex.quote(key or "YOUR_KEY_RESOURCE_NAME")
        return f"{piped} gcloud kms decrypt --key {name} --ciphertext-file - --plaintext-file -"
    if vendor == "azure":
        vault = config.kms_vault.rstrip("/") or "https://YOUR_VAULT.vault.azure.net"
        name = shlex.quote(f"{vault}/keys/{key or 'YOUR_KEY'}")
        return (
            f"az keyvault key decrypt --id {name} --algorithm RSA-OAEP-256 --data-type base64 "
            f"--value {wrapped} --query result --output tsv"
        )
    return None
