"""Helpers that change fields of a verified record, to test it as if its author had signed those values."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import msgspec

from comity.protocol.serialization.verified import VerifiedRecord


def with_header_changes(record: VerifiedRecord[Any], **changes: Any) -> VerifiedRecord[Any]:
    """Return a copy of `record` with the given header fields replaced."""
    header = msgspec.structs.replace(record.header, **changes)
    return replace(record, record=replace(record.record, header=header))


def with_body_changes(record: VerifiedRecord[Any], **changes: Any) -> VerifiedRecord[Any]:
    """Return a copy of `record` with the given body fields replaced."""
    return replace(record, body=msgspec.structs.replace(record.body, **changes))
