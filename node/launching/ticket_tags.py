"""Stores a launch ticket in the tags of a Dagster run, splitting a long ticket across several tags.

Dagster indexes run tags, so PostgreSQL rejects a tag whose key and value together exceed 2,704 bytes.
"""

from __future__ import annotations

import base64
import itertools
from collections.abc import Iterator, Mapping
from typing import Final

TICKET_TAG: Final = "comity/ticket"
"""A run tag that contains a signed launch ticket as single-line base64. Split a longer ticket into 2,000-character
pieces in `comity/ticket`, `comity/ticket_2`, and so on. Only the ticket's signature is trusted."""
PART_CHARACTERS: Final = 2_000
"""Length of every tag value except the last. It leaves room for the key, and a margin for other databases."""


def build_ticket_tags(ticket: bytes) -> dict[str, str]:
    """Return the tags (`comity/ticket`, `comity/ticket_2`, and so on) for a ticket given as an encoded record.

    ```python
    launch = Launch(webserver.find("__ASSET_JOB"), tags=build_ticket_tags(ticket.to_bytes()))
    ```
    """
    text = base64.b64encode(ticket).decode()
    parts = [text[at : at + PART_CHARACTERS] for at in range(0, len(text), PART_CHARACTERS)]
    return dict(zip(_iter_tag_keys(), parts, strict=False))


def read_ticket_from_tags(tags: Mapping[str, str]) -> str:
    """Return the base64-encoded launch ticket in a run's tags, or an empty string if there is none."""
    return "".join(itertools.takewhile(bool, (tags.get(key, "") for key in _iter_tag_keys())))


def is_ticket_tag(key: str) -> bool:
    """Check whether a run tag contains all or part of a launch ticket."""
    return key == TICKET_TAG or key.startswith(f"{TICKET_TAG}_")


def _iter_tag_keys() -> Iterator[str]:
    yield TICKET_TAG
    for number in itertools.count(2):
        yield f"{TICKET_TAG}_{number}"
