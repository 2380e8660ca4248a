"""Parse TOML, importing the parser only when it is needed."""

from __future__ import annotations

from typing import Any


def loads(text: str) -> dict[str, Any]:
    """Parse a TOML document; raise ValueError with the error's position if it is invalid."""
    import tomllib

    try:
        document: dict[str, Any] = tomllib.loads(text)
    except tomllib.TOMLDecodeError:
        raise
    except ValueError:
        # The only other ValueError that the library raises is for an integer with thousands of
        # digits.
        raise ValueError("the TOML document contains a number that is too large") from None
    return document
