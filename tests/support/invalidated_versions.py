"""Invalidates asset versions on running nodes and inspects the effects, for tests of invalidation and taint."""

from __future__ import annotations

from typing import Any

from asset_versions import materialize_version
from comity.node.client.command_schemas import VerificationRequest
from comity.node.client.step_schemas import CodedReason
from comity.node.core.heads import list_effective_heads
from comity.node.intents.execution import verifications
from comity.node.views import lineage as lineage_views
from comity.node.views.version_reports import list_version_reports
from memory_coalition import INSTITUTE, NORTH, SOUTH, MemoryCoalition
from virtual_time_nodes import VirtualTimeNode


async def publish_verification(node: VirtualTimeNode, version: bytes, outcome: Any = "failed") -> Any:
    request = VerificationRequest(version.hex(), outcome, checks=[CodedReason("row_count_wrong")])
    return await node.service.call(lambda: verifications.record_verification(node.core, request))


def get_head_id(node: VirtualTimeNode, asset: str) -> bytes | None:
    heads = list_effective_heads(node.core, asset, "")
    return heads[0].actuation if heads else None


def get_version_state(node: VirtualTimeNode, version: bytes) -> Any:
    return list_version_reports(node.core, version)["state"]


def list_taint_marks(node: VirtualTimeNode, version: bytes) -> list[Any]:
    (row, *_) = lineage_views.build_lineage(node.core, version)["actuations"]
    taint_marks: list[Any] = row["marks"]
    return taint_marks


def has_received_invalidation(node: VirtualTimeNode, version: bytes) -> bool:
    """Check whether a node has received a materialization record that retracts `version`."""
    materializations = node.core.record_set.state.list_by_kind("actuation")
    return any(version in record.header.subject for record in materializations)


def list_adverse_record_ids(node: VirtualTimeNode) -> frozenset[bytes]:
    return frozenset(record.id for record in node.core.record_set.state if record.is_adverse())


A = f"{NORTH}/plain/a"
B = f"{INSTITUTE}/plain/b"
C = f"{SOUTH}/plain/c"


async def materialize_chain(
    nodes: dict[str, VirtualTimeNode], coalition: MemoryCoalition
) -> tuple[bytes, bytes, bytes, bytes]:
    """Materialize a chain of assets across three members, and return the IDs of the four versions.

    The north clinic writes `a` twice, the institute derives `b` from the second version of `a`, and the south clinic
    derives `c` from `b`.
    """
    first = await materialize_version(nodes[NORTH], coalition, "plain/a")
    second = await materialize_version(nodes[NORTH], coalition, "plain/a", run="2")
    b = await materialize_version(nodes[INSTITUTE], coalition, "plain/b", A)
    c = await materialize_version(nodes[SOUTH], coalition, "plain/c", B)
    return first, second, b, c
