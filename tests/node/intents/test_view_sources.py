"""Tests that a step can't rewrite any source of a view that it reads, however the views in between have changed."""

import pytest

from comity.node.client import MaterializationRequest, StartRequest
from comity.node.client.stored_data_schemas import InputEvidence, WriteEvidence
from direct_uploads import get_error_code
from study_coalitions import NORTH, build_policy_toml, run_study_harness


@pytest.fixture
def north():
    with run_study_harness() as harness:
        member = harness.member(NORTH)
        harness.create_coalition("home", [member], build_policy_toml({"*/**": "internal"}))
        yield member


def record_view(member, asset, *sources):
    step = member.step(asset)
    start = member.bridge.start_output(StartRequest(step.intent, asset)).start
    request = MaterializationRequest(
        step.intent, start, asset, "11" * 32, 1, "text/csv", bound_by="table", view_sources=list(sources)
    )
    member.bridge.record_materialization(request)


def start_reading_view(member, output, **view_sources):
    step = member.step(output, "outer")
    evidence = [InputEvidence("outer", "hashed", writes=WriteEvidence(view_sources))]
    return get_error_code(member.bridge.start_output, StartRequest(step.intent, output, inputs=evidence))


def test_sources_behind_a_changed_view_are_found(north):
    north.materialize("base")
    record_view(north, "inner", "base")
    record_view(north, "outer", "inner")
    record_view(north, "inner", "base")
    assert start_reading_view(north, "base") == "content_changed"
    assert start_reading_view(north, "report") == ""


def test_sources_behind_a_view_without_a_record_are_found(north):
    north.materialize("base")
    record_view(north, "deep", "base", "outer")
    record_view(north, "outer", "unrecorded")
    assert start_reading_view(north, "base", unrecorded=["unrecorded", "deep"]) == "content_changed"
