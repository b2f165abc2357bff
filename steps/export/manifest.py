"""Writes a delivery's manifest, which `sha256sum -c` can check.

It goes to the recipient, unencrypted, so it must name no withheld column, other recipient, asset, or rule.
"""

from __future__ import annotations

import hashlib
import io
import json
import posixpath
from collections.abc import Sequence

from comity.steps.export.file_urls import FileUrl
from comity.steps.export.packing import Upload


def build_manifest(uploads: Sequence[Upload], destination: FileUrl) -> Upload:
    """Return the manifest of uploads that have been sent, so that their reports have the hashes of the sent bytes."""
    lines: list[str] = []
    for upload in uploads:
        name = posixpath.relpath(upload.destination.path, posixpath.dirname(destination.path))
        for each in upload.contents:
            facts = {
                "file": each.report.name_in_zip or name,
                "rows": each.version.rows,
                "columns": list(each.columns),
                "record": (each.report.version or each.version).record,
            }
            # JSON escapes any line break in a column's name, which would end the comment.
            lines.append(f"# {json.dumps(facts)}\n")
        lines.append(f"{upload.contents[0].report.sha256}  {name}\n")
    data = "".join(lines).encode()
    return Upload(io.BytesIO(data), hashlib.sha256(data).hexdigest(), destination, [])
