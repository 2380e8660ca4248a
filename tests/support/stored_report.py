"""Read a stored report as the commands print it."""

import json


def report_fields(text):
    """Parse report.json, without the fields that describe the file itself."""
    document = json.loads(text)
    for name in ("format", "min_format", "head_sha256", "sha256"):
        del document[name]
    return document
