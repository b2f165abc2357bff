"""The client and API types that `comity audit` uses to fetch records, compare votes, and request cosignatures."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, TypedDict

import msgspec

from comity.node.client.derived_client import DerivedClient
from comity.node.client.node_client import NodeClient

RECORDS_PER_FETCH_MAX = 10_000
FETCH_TIMEOUT_S = 120.0
"""The time limit for the node to handle one request to fetch records."""


@dataclass(frozen=True, slots=True)
class FetchRecordsRequest:
    """The records to fetch from other members, together with their dependencies."""

    ids: Annotated[list[str], msgspec.Meta(max_length=RECORDS_PER_FETCH_MAX)]
    """The record IDs, in hex."""


class FetchRecordsResponse(TypedDict):
    """The result of fetching records."""

    missing: int
    """The number of records that no reachable member has."""


class CheckpointResponse(TypedDict):
    """The result of requesting cosignatures from the witnesses."""

    cosigned: list[str]
    """The witnesses that have just cosigned the latest checkpoint."""
    problems: dict[str, str]
    """Why each remaining witness did not cosign the latest checkpoint, keyed by witness."""


class MissingIntent(TypedDict):
    """An intent that a member voted on but that this node does not have."""

    intent: str
    """The intent's ID."""
    member: str
    """The organization that signed it."""
    at: int
    """When it was signed."""
    purpose: str
    """The purpose that it states."""
    assets: list[str]
    """The first five assets that it would materialize."""


class VoteComparisonResponse(TypedDict):
    """A page of another member's votes, compared with the intents on this node."""

    votes: int
    """The number of votes compared."""
    missing: list[MissingIntent]
    """The intents that this node does not have."""
    next: str
    """The value to pass as `place` to get earlier votes. Empty on the last page."""
    problem: str
    """Why the member's response is missing or incomplete. Empty if there is no problem."""


class AuditClient(DerivedClient):
    """A client for the API routes that audit reports use, with a long timeout because they wait for other members."""

    def __init__(self, client: NodeClient) -> None:
        super().__init__(client)
        self.timeout_s = 2 * FETCH_TIMEOUT_S

    def compare_member_votes(
        self, member: str, since: int, before: int, cursor: str
    ) -> VoteComparisonResponse:
        return self._request_json(f"/v1/members/{member}/votes?since={since}&before={before}&place={cursor}")

    def request_cosignatures(self) -> CheckpointResponse:
        return self._post("/v1/checkpoints", {}, CheckpointResponse)

    def fetch_records(self, ids: list[str]) -> None:
        for offset in range(0, len(ids), RECORDS_PER_FETCH_MAX):
            self._post(
                "/v1/fetches",
                FetchRecordsRequest(ids[offset : offset + RECORDS_PER_FETCH_MAX]),
                FetchRecordsResponse,
            )
