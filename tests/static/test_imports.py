"""The import check finds each way of importing a test file."""

from __future__ import annotations

import pytest

from tests.static.imports import imports_of_test_files


@pytest.mark.parametrize(
    "line",
    [
        "from tests.sst.{} import block",
        "import tests.sst.{}",
        "from tests.sst import {} as blocks",
        "from tests.sst import (\n    other,\n    {},\n)",
        "from . import {}",
    ],
)
def test_only_an_import_of_a_test_file_is_reported(tmp_path, line):
    (tmp_path / "wrong.py").write_text(line.format("test_blocks"))
    (tmp_path / "right.py").write_text(line.format("blocks") + "\n\ndef test_it(): ...")
    [found] = imports_of_test_files(tmp_path)
    assert found.startswith(f"{tmp_path.name}/wrong.py: ")
