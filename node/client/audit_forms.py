"""The client and the forms with which `comity audit` has its node fetch records, compare votes and ask witnesses."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, TypedDict

import msgspec

from comity.node.client.derived_client import DerivedClient
from comity.node.client.node_client import NodeClient

FETCHED_MAX = 10_000
FETCH_S = 120.0
"""The time that a node has for one request to fetch records."""


@dataclass(frozen=True, slots=True)
class FetchForm:
    """Records that the node is to fetch from other members, with all that they depend on."""

    ids: Annotated[list[str], msgspec.Meta(max_length=FETCHED_MAX)]
    """In hex."""


class Fetched(TypedDict):
    """The result of fetching records."""

    missing: int
    """The number of records that no member in reach has."""


class Checkpointed(TypedDict):
    """The result of asking the witnesses."""

    cosigned: list[str]
    """The witnesses that have just cosigned the newest checkpoint."""
    problems: dict[str, str]
    """By witness, why it has not cosigned the newest checkpoint."""


class MissingIntent(TypedDict):
    """An intent on which a member has voted, and that this node does not hold."""

    intent: str
    """Its id."""
    member: str
    """The organization that signed it."""
    at: int
    """When it was signed."""
    purpose: str
    """The purpose that it states."""
    assets: list[str]
    """The first five assets that it is to make."""


class VotesChecked(TypedDict):
    """Some votes of another member, compared with the intents that this node holds."""

    votes: int
    """How many were compared."""
    missing: list[MissingIntent]
    """The intents that are not held."""
    next: str
    """The value of `place` for the votes before these; empty at the end."""
    problem: str
    """Why the member's answer is missing or incomplete; otherwise empty."""


class AuditClient(DerivedClient):
    """A client for the routes of reports, which wait for other members."""

    def __init__(self, client: NodeClient) -> None:
        super().__init__(client)
        self.timeout_s = 2 * FETCH_S

    def votes_checked(self, member: str, since: int, before: int, place: str) -> VotesChecked:
        return self._json(f"/v1/members/{member}/votes?since={since}&before={before}&place={place}")

    def checkpoint(self) -> Checkpointed:
        return self._post("/v1/checkpoints", {}, Checkpointed)

    def fetch(self, ids: list[str]) -> None:
        for first in range(0, len(ids), FETCHED_MAX):
            self._post("/v1/fetches", FetchForm(ids[first : first + FETCHED_MAX]), Fetched)
