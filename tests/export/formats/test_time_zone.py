"""The times that need a fixed offset are found without knowing the server's time zone."""

from datetime import datetime
from zoneinfo import ZoneInfo

import numpy as np
import pytest

from bkctl.export.formats.time_zone import repeats_in_some_zone


@pytest.mark.parametrize("name", ["Europe/Berlin", "America/St_Johns", "Australia/Lord_Howe"])
def test_every_ambiguous_time_of_a_year_is_found(name):
    minutes, zone = np.arange(20_000_000, 20_530_000, 7), ZoneInfo(name)
    times = (datetime.fromtimestamp(60 * each, zone) for each in minutes.tolist())
    is_ambiguous = [e.replace(fold=0).utcoffset() != e.replace(fold=1).utcoffset() for e in times]
    found = repeats_in_some_zone(minutes)
    assert any(is_ambiguous)
    assert found[is_ambiguous].all()
    assert found.mean() < 0.02
