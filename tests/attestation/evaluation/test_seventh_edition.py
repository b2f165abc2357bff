"""Tests that from edition 7 on, a waiver keeps column classes and voters refuse a copy that can't be masked."""

import msgspec
import pytest

from comity.protocol.bodies.execution import ColumnAnnotation, Content, OutputPartition, PartitionGroup
from comity.protocol.bodies.governance import ColumnClass
from comity.protocol.bodies.outcome import OutcomeKind
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.serialization.identifiers import sha256
from lineage_scenarios import copy_execution_records, obtain_permit
from memory_coalition import INSTITUTE, NORTH, RULES, MemoryCoalition, build_policy_body
from study_coalitions import build_policy_toml, run_study_harness, use_founding_edition

MASK = """
@id("mask") @mode("restrict") @reason("mask") @obliges("fixed(columns=email)")
forbid(principal, action == Action::"materialize", resource is Asset) when { resource.name like "*/plain/masked" };
"""


def create_coalition(edition):
    policy = build_policy_body(RULES + MASK)
    classes = (ColumnClass("email", "personal"),)
    entry = msgspec.structs.replace(
        policy.find_entry(f"{NORTH}/plain/people"), pattern="*/plain/people", column_classes=classes
    )
    return MemoryCoalition(
        policy=msgspec.structs.replace(policy, assets=(entry, *policy.assets)), edition=edition
    )


@pytest.mark.parametrize(
    ("edition", "waives_classes", "expected"),
    [(Edition.SIXTH, False, []), (Edition.SEVENTH, False, ["personal"]), (Edition.SEVENTH, True, [])],
)
def test_waiver_keeps_column_classes_unless_it_waives_them(edition, waives_classes, expected):
    coalition = create_coalition(edition)
    north = coalition[NORTH]
    content = Content(digest=sha256(b""), size=1, media_type="text/csv", columns=("email",))
    source = north.record_materialization(
        obtain_permit(coalition, north.intent("plain/people")), content=content
    )
    copy_execution_records(coalition, NORTH, INSTITUTE)
    coalition.distribute_records(north.transition(f"{INSTITUTE}/plain/result", waives_classes=waives_classes))
    intent = coalition[INSTITUTE].intent("plain/result", inputs=(source.id,), columns=("email",))
    (claim,) = coalition.decide(intent).permit.body.claims
    assert claim.state.owners == (INSTITUTE,)
    assert [entry.column_class for entry in claim.state.column_classes] == expected


@pytest.mark.parametrize(
    ("edition", "length", "source", "mode"),
    [
        (Edition.SIXTH, 256, "email", OutcomeKind.RESTRICT),
        (Edition.SEVENTH, 255, "email", OutcomeKind.RESTRICT),
        (Edition.SEVENTH, 256, "ward", OutcomeKind.RESTRICT),
        (Edition.SEVENTH, 256, "EMAIL", OutcomeKind.REFUSE),
    ],
)
def test_voters_refuse_a_copy_whose_name_is_too_long_to_mask(edition, length, source, mode):
    coalition = create_coalition(edition)
    notes = (ColumnAnnotation("c" * length, copy_of=(source,)),)
    columns = ("email", "ward", "c" * length)
    group = PartitionGroup(f"{NORTH}/plain/masked", (OutputPartition(1),), columns, column_notes=notes)
    votes = coalition.decide(coalition[NORTH].intent(groups=(group,))).votes.values()
    assert {vote.body.judgements[0].outcome.mode for vote in votes} == {mode}


@pytest.mark.slow
def test_older_coalition_must_waive_classes_explicitly_or_upgrade(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with run_study_harness() as harness:
        north = harness.member(NORTH)
        with use_founding_edition(Edition.SIXTH):
            harness.create_coalition("home", [north], build_policy_toml({"*/**": "internal"}))
        output = north.run_for_output("waive", "--asset", "kept", status=2)
        north.comity("waive", "--asset", "waived", "--column-classes")

        command = output.rpartition("comity ")[2].partition(" --home")[0]
        north.comity("coalition", "join", north.comity(*command.split())["file"])
        north.comity("waive", "--asset", "kept")
        rows = north.reader().list_transitions()
        assert {row["asset"]: row["waives_classes"] for row in rows} == {
            f"{NORTH}/kept": False,
            f"{NORTH}/waived": True,
        }
