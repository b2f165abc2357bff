"""Tests the node's side of `comity export`: routes, approvals, signed deliveries, and who gets to see them."""

from dataclasses import replace

import pytest

from comity.node.client import NodeError
from comity.node.client.delivery_schemas import EXPORT_ORCHESTRATOR, DeliveryRequest, ExportRoute
from comity.protocol.bodies.deliveries import DELIVERY_CLAIM
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.identifiers import sha256
from node_barrier import settle
from study_coalitions import create_clinic_and_institute

pytestmark = pytest.mark.slow
ROUTE = ExportRoute(
    "postgresql://hidden-db/warehouse, table marts.customers", "s3://hidden-bucket/vendor.csv"
)


def request_export(member, asset="released", route=ROUTE, **changes):
    return member.step(asset, orchestrator=EXPORT_ORCHESTRATOR, route=route, **changes)


def record_export(member, asset="released", route=ROUTE):
    """Record a version, and return the request that confirms its delivery."""
    version = member.record_outputs(request_export(member, asset, route))[asset].actuation
    return DeliveryRequest(version, route.destination, sha256(b"rows").hex(), len(b"rows"))


def list_deliveries(member, coalition):
    return [
        r for r in member.list_records(coalition, "observation") if decode_body(r).claim == DELIVERY_CLAIM
    ]


def test_each_coalition_gets_one_record_and_partners_learn_no_location(here):
    north, institute = create_clinic_and_institute(here)
    route = replace(ROUTE, destination="s3://hidden-bucket/" + "%C3%A9" * 510 + ".csv")
    request = record_export(north, route=route)
    response = north.bridge.confirm_delivery(request)
    assert north.bridge.confirm_delivery(request) == response
    settle()

    (private,), (shared,) = list_deliveries(north, "home"), list_deliveries(north, "study")
    assert response.record in (private.id.hex(), shared.id.hex())
    assert decode_body(private).shown != decode_body(shared).shown
    assert all(b"hidden-" not in record.to_bytes() for record in north.list_records("study"))
    assert bytes.fromhex(request.sha256) not in shared.to_bytes()
    assert all(b"hidden-" not in file.read_bytes() for file in institute.home.rglob("*") if file.is_file())
    with pytest.raises(NodeError):
        institute.bridge.confirm_delivery(replace(request, version=shared.header.subject[0].hex()))
