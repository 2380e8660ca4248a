"""Read a stored report as the commands print it, and write a changed one."""

import json

from bkctl.repository.backup_dir.report_file import encode_report


def report_fields(text):
    """Parse report.json, without the fields that describe the file itself."""
    document = json.loads(text)
    for name in ("format", "min_format", "head_sha256", "sha256"):
        del document[name]
    return document


def sealed(document):
    """Return the text of a report with these fields and valid hashes, as bkctl would write it."""
    fields = {k: v for k, v in document.items() if k not in ("head_sha256", "sha256")}
    return encode_report(fields).decode()
