"""Tests that a node that stops between writes to two coalitions' stores adds the missing records at startup."""

from __future__ import annotations

import sqlite3
from collections.abc import Generator, Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from typing import Any

import msgspec
import pytest

from comity.libraries.data_subjects.subject_index import SubjectSet
from comity.node.client import (
    CodedReason,
    DiscardRequest,
    MaterializationRequest,
    NodeError,
    OutputSpec,
    StartRequest,
)
from comity.node.client.problems import RequestRefusedError
from comity.node.client.step_schemas import CheckRequest, WithheldData
from comity.node.client.subject_client import upload_subject_index
from comity.node.intents.deciding import intent_submission
from comity.node.node_dir.node_directory import NodeDirectory
from comity.protocol.bodies.control_changes import CONTROL_CLAIMS_BY_SUBJECT
from comity.protocol.serialization.body_decoding import decode_body
from organizations import DIGEST
from study_coalitions import (
    APPROVED,
    DEFERRED,
    StudyHarness,
    StudyMember,
    build_asset_rule,
    create_clinic_and_institute,
    run_study_harness,
    wait_until_truthy,
)

COALITIONS = ("home", "study")


@pytest.fixture
def study_harness() -> Iterator[StudyHarness]:
    with run_study_harness(expected=("coalition_out",)) as harness:
        yield harness


@contextmanager
def lose_home_commit(
    harness: StudyHarness, member: StudyMember, *, is_out_first: bool = False
) -> Generator[None]:
    """Leave the stores as a kill does before the coalition of one has committed, and start the node again."""
    store = NodeDirectory(member.home).store
    with closing(sqlite3.connect(":memory:")) as before:
        with closing(sqlite3.connect(store)) as connection:
            connection.backup(before)
        yield
        member.stop()
        with closing(sqlite3.connect(store)) as stopped:
            before.backup(stopped)
    if is_out_first:
        original_bytes = store.read_bytes()
        store.write_bytes(b"damaged" * 1_000)
        harness.start(member)
        member.stop()
        store.write_bytes(original_bytes)
    harness.start(member)


def list_comparable_records(member: StudyMember, kind: str) -> list[list[Any]]:
    """The records of a kind in each coalition, without the fields that differ between twins."""
    differing_fields = ("salt", "intent", "permit", "start", "run", "previous", "metering")
    records = (
        [
            (record.header.outcome, msgspec.structs.asdict(decode_body(record)))
            for record in member.list_records(name, kind)
            if CONTROL_CLAIMS_BY_SUBJECT.keys().isdisjoint(record.header.subject)
        ]
        for name in COALITIONS
    )
    return [
        sorted(
            repr((outcome, {k: v for k, v in body.items() if k not in differing_fields}))
            for outcome, body in records
        )
        for records in records
    ]


def require_twins(member: StudyMember, **counts: int) -> None:
    for kind, count in counts.items():
        home_records, study_records = list_comparable_records(member, kind)
        assert home_records == study_records
        assert len(home_records) == count


def test_restart_repairs_missing_start_discard_version_and_check_records(study_harness: StudyHarness) -> None:
    north, _ = create_clinic_and_institute(study_harness)
    intent = north.step([OutputSpec("released", key, ["sex", "a b"]) for key in "ab"]).intent
    start = StartRequest(intent, "released", "a", also=["b"])
    with lose_home_commit(study_harness, north):
        start_id = north.bridge.start_output(start).start
    require_twins(north, start=1)

    with lose_home_commit(study_harness, north):
        north.bridge.record_discard(
            DiscardRequest(intent, start_id, "released", DIGEST, 1, "text/csv", [CodedReason("why")], "a")
        )
    require_twins(north, start=1, actuation=1, verification=1)

    withheld = [WithheldData("min_group_rows", "sex", 2, ["x"])]
    request = MaterializationRequest(
        intent, start_id, "released", DIGEST, 7, "text/csv", "b", 3, ["sex", "a b"], 5, withheld
    )
    request = replace(
        request, subjects=upload_subject_index(north.bridge, start_id, "b", SubjectSet("id", ["4711"]))
    )
    with lose_home_commit(study_harness, north, is_out_first=True):
        version = north.bridge.record_materialization(request).actuation
    require_twins(north, actuation=2)
    assert [len(north.comity("withheld", "--coalition", name)["withheld"]) for name in COALITIONS] == [1, 1]

    with lose_home_commit(study_harness, north):
        north.bridge.record_check(CheckRequest("released", version, "has_rows", passed=True, partition="b"))
    study_harness.restart(north)
    require_twins(north, start=1, actuation=2, verification=1, observation=1)
    assert north.step("summary", "released@b").outcome == "execute"


@pytest.mark.slow
def test_step_is_never_submitted_or_discarded_in_only_one_coalition(
    study_harness: StudyHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    north, _ = create_clinic_and_institute(study_harness, "", build_asset_rule("pooled", DEFERRED, APPROVED))
    intent = north.step("released").intent
    start_id = north.bridge.start_output(StartRequest(intent, "released")).start
    north.stop()
    with closing(sqlite3.connect(NodeDirectory(north.home).store)) as store, store:
        store.execute("DELETE FROM records WHERE kind = 'start'")
    monkeypatch.setattr("comity.node.maintenance.coalition_store_repair.RECENT_STEPS_MAX", 0)
    study_harness.start(north)
    with pytest.raises(NodeError, match="no start record"):
        north.bridge.record_discard(DiscardRequest(intent, start_id, "released", DIGEST, 1, "text/csv", []))
    require_twins(north, actuation=0)

    file_step = intent_submission.submit_or_resume_intent
    filed_ids = []

    def file_in_study_only(core: Any, *more: Any) -> bytes:
        if core.is_sole_member:
            raise RequestRefusedError("starting", "the node is killed here")
        filed_ids.append(file_step(core, *more))
        return filed_ids[-1]

    with monkeypatch.context() as patch:
        patch.setattr(intent_submission, "submit_or_resume_intent", file_in_study_only)
        for asset, changes in (("pooled", {}), ("released", {"code": "0" * 64})):
            with pytest.raises(NodeError, match="killed"):
                north.step(asset, **changes)
    wait_until_truthy(lambda: len(north.list_records("study", "permit")) == 2)
    with pytest.raises(NodeError, match="has no intent"):
        north.bridge.start_output(StartRequest(filed_ids[1].hex(), "released"))
    study_harness.restart(north)
    statuses = {row["intent"]: row["standing"] for row in north.reader("study").list_intents()}
    assert statuses[filed_ids[0].hex()] == "withdrawn"
    north.comity("waiting", "--coalition", "study")
    north.record_outputs(north.step("released", code="0" * 64))
    require_twins(north, actuation=1)
