"""A night's changes are all confirmed, with far fewer requests than there are Regions."""

import pytest

from tests.rehearsal.confirmed_night import confirm_night


@pytest.mark.thorough
def test_eight_regions_share_a_request_for_totals(tmp_path):
    figures = confirm_night(tmp_path, 240)
    assert (figures["confirmed share of the changes"], figures["problems"]) == (1, [])
    # Each of the three stores starts with a smaller request, and may end with one.
    assert figures["requests for totals"] <= 240 // 8 + 2 * 3
    assert figures["requests for checksums"] <= 240 // 4
