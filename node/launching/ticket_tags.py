"""A launch ticket in the tags of a run of Dagster. A long ticket is split over several tags.

PostgreSQL refuses a tag whose key and value have more than 2,704 bytes, because Dagster has an index on them.
"""

from __future__ import annotations

import base64
import itertools
from collections.abc import Iterator, Mapping
from typing import Final

TICKET_TAG: Final = "comity/ticket"
"""Tag of a run: a signed launch ticket, in base64 on one line. Cut a longer one into pieces of 2,000 characters, for
`comity/ticket`, `comity/ticket_2` and so on. Only the signature proves anything."""
PART_CHARACTERS: Final = 2_000
"""Length of each tag but the last. It leaves room for the key, and for other databases."""


def ticket_tags(ticket: bytes) -> dict[str, str]:
    """The tags that hold a ticket, given as an encoded record: `comity/ticket`, `comity/ticket_2` and so on."""
    text = base64.b64encode(ticket).decode()
    parts = [text[at : at + PART_CHARACTERS] for at in range(0, len(text), PART_CHARACTERS)]
    return dict(zip(_keys(), parts, strict=False))


def ticket_in(tags: Mapping[str, str]) -> str:
    """The ticket in the tags of a run, in base64; empty if there is none."""
    return "".join(itertools.takewhile(bool, (tags.get(key, "") for key in _keys())))


def is_ticket_tag(key: str) -> bool:
    """Whether a tag holds a ticket, or a part of one."""
    return key == TICKET_TAG or key.startswith(f"{TICKET_TAG}_")


def _keys() -> Iterator[str]:
    yield TICKET_TAG
    for number in itertools.count(2):
        yield f"{TICKET_TAG}_{number}"
