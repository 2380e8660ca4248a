from __future__ import annotations

import pytest

from bkctl.codec.text.saved_text import decode_text


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_text_is_the_same_however_it_was_saved(encoding, end):
    assert decode_text(f"a = 'é'{end}b = 1{end}".encode(encoding)) == "a = 'é'\nb = 1\n"


def test_an_unsupported_encoding_raises_an_error():
    with pytest.raises(UnicodeDecodeError):
        decode_text("é".encode("latin-1"))
