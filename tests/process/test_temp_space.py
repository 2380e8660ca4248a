"""The check of temporary space names the amount and the option."""

from __future__ import annotations

import resource
from pathlib import Path

import pytest

from bkctl.errors import TempSpaceError
from bkctl.process.host.temp_space import require_temp_space


def test_more_than_the_volume_has_is_refused(tmp_path: Path) -> None:
    require_temp_space(tmp_path, 1, "copying")
    with pytest.raises(TempSpaceError, match=rf"copying needs {1 << 40} MiB .* --work-dir"):
        require_temp_space(tmp_path, 1 << 60, "copying", largest_file=1)


def test_the_limit_on_file_size_applies_to_the_largest_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(resource, "getrlimit", lambda _: (2 << 20, 2 << 20))
    require_temp_space(tmp_path, 5 << 20, "copying", largest_file=2 << 20)
    with pytest.raises(TempSpaceError, match=r"5 MiB .* --work-dir.* is 2 MiB.*ulimit -f"):
        require_temp_space(tmp_path, 5 << 20, "copying")
