"""Describes the workload that committed a version, for `comity why`, `comity verify`, and lineage listings."""

from __future__ import annotations

from typing import TYPE_CHECKING

from comity.node.messages.escaping import quote_if_needed

if TYPE_CHECKING:
    from comity.node.client.version_responses import VersionWorkload
    from comity.protocol.bodies.workloads import Workload


def describe_workload(workload: Workload, writer: str) -> VersionWorkload:
    """Describe a workload as reported by the node of the member `writer`."""
    name, issuer, subject, pod, image = map(quote_if_needed, workload)
    pod_detail = f", pod {pod}" if workload.pod else ""
    image_detail = (
        f", running the image {image}." if workload.image else ". The node did not check its image."
    )
    return {
        "name": workload.name,
        "issuer": workload.issuer,
        "subject": workload.subject,
        "pod": workload.pod,
        "image": workload.image,
        "reported_by": writer,
        "message": (
            f"According to the writer's node ({writer}), the version was committed by the workload {name}"
            f" (subject {subject}, issuer {issuer}{pod_detail}){image_detail}"
        ),
    }
