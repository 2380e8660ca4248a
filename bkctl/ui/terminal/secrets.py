"""Mask secrets in messages, which quote whatever the user has typed in the wrong place.

A URL's secrets are found by their form. A key looks like a hash, so only typed ones are masked.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

_MASK = "***"
_IN_URL = re.compile(
    r"(?i)((?:[?&](?:sig|access[-_]key)|(?:secret[-_]access|account|encryption)[-_]?key"
    r"""|(?:session|sas)[-_]token|SharedAccessSignature)=)(?!\*\*\*)[^&\s'"\\]+"""
    # A bucket has no port, so its URL's password can have slashes. A path has lost one of its own.
    r"""|(\b(?:k?s3|gc?s|azure|azblob)://?[^/?\s:@'"\\]*:)[^\s'"\\]+(?=@)"""
    r"""|(://[^/\s:@'"\\]*:)[^/\s'"\\]+(?=@)"""
)
# An AES key in hexadecimal or in Base64, alone or after `--option=`.
_KEY = re.compile(r"(?:^|=)((?:[0-9A-Fa-f]{16}){2,4}|[A-Za-z0-9+/]{43}=)\s*$")
# A message can shorten a value.
_LEAST_QUOTED = 24
_typed: set[str] = set()


def remember(values: Iterable[str]) -> None:
    """Have those of the user's `values` masked that have the form of an encryption key."""
    _typed.update(found[1] for found in map(_KEY.search, values) if found)


def forget(values: Iterable[str] | None = None) -> None:
    """Stop masking the `values` that have turned out to be no secrets, or by default all."""
    _typed.difference_update(tuple(_typed) if values is None else values)


def is_in_url(text: str) -> bool:
    """Return whether `text` has a URL with a secret."""
    return _IN_URL.search(text) is not None


def mask(text: str) -> str:
    """Return a message or a JSON text with `***` in place of each secret."""
    for key in _typed:
        text = re.sub(f"(?i){re.escape(key[:_LEAST_QUOTED])}[A-Za-z0-9+/]*=?", _MASK, text)
    return _IN_URL.sub(rf"\1\2\3{_MASK}", text)
