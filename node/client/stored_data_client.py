"""The client that `comity adopt` and `comity inspect` use to compare stored data with the node's records."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TypeVar

from comity.node.client.derived_client import DerivedClient
from comity.node.client.node_client import NodeClient
from comity.node.client.stored_data_schemas import (
    PARTITIONS_PER_REQUEST_MAX,
    AdoptionCandidate,
    AdoptionPlan,
    AdoptionPlanRequest,
    InspectionResult,
    InspectionsRequest,
    InspectionsResponse,
    LatestRecord,
    LatestRecordsRequest,
    LatestRecordsResponse,
    PartitionName,
    ProjectGraph,
)

T = TypeVar("T")


def _split_for_requests(items: Sequence[T]) -> Iterator[list[T]]:
    size = PARTITIONS_PER_REQUEST_MAX
    return (list(items[start : start + size]) for start in range(0, len(items), size))


class StoredDataClient(DerivedClient):
    """A client for one environment's stored data. Its methods accept any number of partitions."""

    def __init__(self, client: NodeClient, credential: str = "") -> None:
        super().__init__(client)
        self.credential, self.realm = credential, ""
        self.restore_periods: list[tuple[int, int]] = []

    def list_latest_records(
        self, partitions: Sequence[PartitionName], *, with_refusals: bool = False
    ) -> list[LatestRecord]:
        """Return the latest record of each partition, in the same order, and set `realm` and `restore_periods`."""
        records: list[LatestRecord] = []
        for part in _split_for_requests(partitions):
            request = LatestRecordsRequest(part, self.credential, with_refusals)
            response = self._post("/v1/latest-records", request, LatestRecordsResponse)
            self.realm, self.restore_periods = response.realm, response.restore_periods
            records += response.records
        return records

    def plan_adoption(
        self, candidates: Sequence[AdoptionCandidate], graph: ProjectGraph
    ) -> list[AdoptionPlan]:
        """Return the node's plan for each candidate, in the same order."""
        requests = (
            AdoptionPlanRequest(part, graph, self.credential) for part in _split_for_requests(candidates)
        )
        return [
            plan
            for request in requests
            for plan in self._post("/v1/adoption-plans", request, list[AdoptionPlan])
        ]

    def report_inspections(self, results: Sequence[InspectionResult]) -> list[PartitionName]:
        """Report the results of an inspection, and return the partitions whose results the node ignored."""
        requests = (InspectionsRequest(part, self.realm) for part in _split_for_requests(results))
        return [
            ignored
            for request in requests
            for ignored in self._post("/v1/inspections", request, InspectionsResponse).ignored
        ]
