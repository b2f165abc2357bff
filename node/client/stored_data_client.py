"""The client that steps, `comity adopt`, and `comity inspect` use to compare stored data with the node's records."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from itertools import zip_longest
from typing import Any

from comity.node.client.adoption_schemas import (
    AdoptionCandidate,
    AdoptionPlan,
    AdoptionPlanRequest,
    HookWrite,
    InspectionResult,
    InspectionsRequest,
    InspectionsResponse,
    KnownRelations,
    LatestRecord,
    LatestRecordsRequest,
    LatestRecordsResponse,
    ProjectGraph,
)
from comity.node.client.derived_client import DerivedClient
from comity.node.client.node_client import NodeClient
from comity.node.client.relation_schemas import RelationsRequest, RelationsResponse
from comity.node.client.stored_data_schemas import PARTITIONS_PER_REQUEST_MAX, PartitionName


def _split_for_requests[T](items: Sequence[T]) -> Iterator[list[T]]:
    size = PARTITIONS_PER_REQUEST_MAX
    return (list(items[start : start + size]) for start in range(0, len(items), size))


def fetch_relations(client: NodeClient, request: RelationsRequest) -> RelationsResponse:
    """Look up relations for any number of outputs and inputs."""
    outputs = [] if request.outputs is None else list(_split_for_requests(request.outputs)) or [list[str]()]
    parts = zip_longest(outputs, _split_for_requests(request.inputs), _split_for_requests(request.defined))
    responses = [
        client.find_relations(replace(request, outputs=names, inputs=inputs or [], defined=defined or []))
        for names, inputs, defined in parts
    ]
    merged, *others = responses or [RelationsResponse()]
    for response in others:
        merged.inputs.extend(response.inputs)
        merged.with_exact_entry.extend(response.with_exact_entry)
        merged.with_record.extend(response.with_record)
        merged.roles.update(response.roles)
        merged.own_personal_keys.update(response.own_personal_keys)
    return replace(merged, personal_keys="".join(response.personal_keys for response in responses))


class StoredDataClient(DerivedClient):
    """A client for one environment's stored data. Its methods accept any number of partitions."""

    def __init__(self, client: NodeClient, credential: str = "") -> None:
        super().__init__(client)
        self._client = client
        self.credential = credential
        self.realm = ""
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

    def fetch_known_relations(self) -> KnownRelations:
        """Return what the node remembers about dbt relations."""
        request = LatestRecordsRequest([], self.credential, with_relations=True)
        return self._post("/v1/latest-records", request, LatestRecordsResponse).known or KnownRelations()

    def report_hook_writes(self, writes: Sequence[HookWrite], realm: str) -> None:
        for part in _split_for_requests(writes):
            self._post(
                "/v1/inspections", InspectionsRequest([], realm, hook_writes=part), InspectionsResponse
            )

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

    def report_inspections(
        self,
        results: Sequence[InspectionResult],
        select_finished: Callable[[set[str]], list[str]] = lambda _: [],
    ) -> list[PartitionName]:
        """Report the results of an inspection, and return the partitions whose results the node ignored.

        Args:
            select_finished: Returns those of the given runs that have ended. The node doesn't learn that a step was
                killed or failed during an outage, and would otherwise assume that the step is still writing.
        """
        ignored: list[PartitionName] = []
        for part in _split_for_requests(results):
            response = self._post(
                "/v1/inspections", InspectionsRequest(part, self.realm), InspectionsResponse
            )
            if finished := select_finished(set(response.writing_runs)):
                request = InspectionsRequest(part, self.realm, finished)
                response = self._post("/v1/inspections", request, InspectionsResponse)
            ignored += response.ignored
        return ignored

    def _request_bytes(self, *args: Any, **kwargs: Any) -> bytes:
        """Send a request through the original client, which may wait during an outage."""
        return self._client._request_bytes(*args, **kwargs)  # noqa: SLF001  # a method of the base class
