"""What is said of versions that whole nodes have made, and what follows of it."""

from __future__ import annotations

from typing import Any

from comity.node.client.step_schemas import CodedReason, VerificationRequest
from comity.node.core.heads import list_effective_heads
from comity.node.intents.execution import verifications
from comity.node.views import lineage as ancestry
from comity.node.views.version_reports import list_version_reports
from nodes import RunningNode
from versions_made import make
from world import INSTITUTE, NORTH, SOUTH, World


async def say(node: RunningNode, version: bytes, outcome: Any = "failed") -> Any:
    form = VerificationRequest(version.hex(), outcome, checks=[CodedReason("row_count_wrong")])
    return await node.service.call(lambda: verifications.record_verification(node.core, form))


def head(node: RunningNode, asset: str) -> bytes | None:
    heads = list_effective_heads(node.core, asset, "")
    return heads[0].actuation if heads else None


def state(node: RunningNode, version: bytes) -> Any:
    return list_version_reports(node.core, version)["state"]


def marks(node: RunningNode, version: bytes) -> list[Any]:
    (row, *_) = ancestry.build_lineage(node.core, version)["actuations"]
    found: list[Any] = row["marks"]
    return found


def spoken_of(node: RunningNode, version: bytes) -> bool:
    """Whether a node has heard that a version was taken back."""
    said = node.core.record_set.state.list_by_kind("actuation")
    return any(version in record.header.subject for record in said)


def heard(node: RunningNode) -> frozenset[bytes]:
    return frozenset(record.id for record in node.core.record_set.state if record.is_adverse())


A, B, C = f"{NORTH}/plain/a", f"{INSTITUTE}/plain/b", f"{SOUTH}/plain/c"


async def chain(nodes: dict[str, RunningNode], world: World) -> tuple[bytes, bytes, bytes, bytes]:
    """North's a, twice; the institute's b from the second, and Clinic South's c from that."""
    first = await make(nodes[NORTH], world, "plain/a")
    second = await make(nodes[NORTH], world, "plain/a", run="2")
    b = await make(nodes[INSTITUTE], world, "plain/b", A)
    c = await make(nodes[SOUTH], world, "plain/c", B)
    return first, second, b, c
