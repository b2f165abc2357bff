"""Tests that every page in `docs/spec` has an example before its rules, and that the example matches the code.

Examples that show bytes, IDs, sizes, and numbers (for encoding, record, signatures, outcome, evidence, weighting, and
bundle) are checked alongside the code that they describe, in `tests/test_spec.py`,
`tests/protocol/test_specification.py`, and `tests/steps/evidence/test_measurement.py`.
"""

from __future__ import annotations

import re
import textwrap
from functools import cache
from typing import Any

import msgspec
import pytest

from comity.attestation.authority.epochs import compute_fault_tolerance, compute_quorum_size, verify_genesis
from comity.attestation.bundles.offline import build_vote_context, read_bundle_without_roots
from comity.attestation.evaluation.evaluator import evaluate_vote_request
from comity.attestation.logs.notes import COSIGNATURE_KEY_TYPE, SIGNATURE_KEY_TYPE, Verifier, cosign
from comity.attestation.logs.witness import AddCheckpointRequest
from comity.attestation.policy.engine import ColumnFacts, ContextFacts, PolicyRequest, evaluate_rules
from comity.attestation.policy.rules import compile_rules
from comity.gossip import framing
from comity.protocol.bodies.outcome import Outcome
from comity.protocol.exchange import frames
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.identifiers import (
    AssetId,
    AssetPattern,
    ClassName,
    MemberId,
    Realm,
    SpiffeId,
    get_member_id,
    matches_pattern,
)
from comity.protocol.serialization.kinds import KINDS
from lineage_scenarios import PooledScenario, copy_execution_records, obtain_permit
from lineage_scenarios import materialize_released_asset as released_by
from memory_coalition import INSTITUTE, NORTH, MemoryCoalition
from merkle_reference import (
    KEY,
    ORIGIN,
    OTHER_KEY,
    build_signed_checkpoint,
    compute_rfc_consistency_proof,
    compute_rfc_root,
)
from sample_records import NORTH as GOLDEN_NORTH
from sample_records import build_sample_records
from spec_examples import SPEC, find_difference, parse_example, read_example_text

PAGES = sorted(path.stem for path in SPEC.glob("*.md") if path.stem not in {"README", "rationale"})


def to_plain_value(value: Any) -> Any:
    """A form as maps and lists, without what is at its default."""
    return msgspec.to_builtins(value, builtin_types=(bytes,))


@cache
def build_scenario() -> PooledScenario:
    return PooledScenario.build()


@cache
def released() -> dict[str, Any]:
    """The bodies of the decision on the first clinic's `released`, by their kinds; of the votes the requester's."""
    record_set, _ = read_bundle_without_roots(build_scenario().export_lineage_bundle().to_bytes())
    records: dict[str, Any] = {}
    for record in record_set.values():
        intent = record_set.get(getattr(record.body, "intent", b""))
        if intent is None or intent.body.classes[0].asset != f"{NORTH}/released":
            continue
        if record.header.kind != "vote" or record.member == NORTH:
            records[record.header.kind] = record
    return records


@pytest.mark.mostly_slow(8)
@pytest.mark.parametrize("page", PAGES)
def test_every_page_has_an_example_before_its_rules(page: str) -> None:
    text = (SPEC / f"{page}.md").read_text(encoding="utf-8")
    headings = re.findall(r"^#{2,3} (.+)$", text, re.MULTILINE)
    assert "Example" in headings
    before = headings[: headings.index("Example")]
    assert set(before) <= {"Conventions", "1. Conventions"}
    assert len(read_example_text(page)) > 150


def test_example_notation_is_parsed_and_compared_correctly() -> None:
    text = """
    body  {a: one, b: 7, c: [x, y, ...], d: "p \\"q\\"", e: min(k=n, rows=5), f: [[1,2]], g: spiffe://m/p,
           h: <left out>, i: as voted, ...}
    """
    read = parse_example(text, "body")
    actual = {
        "a": "one",
        "b": 7,
        "c": ["x", "y", "z"],
        "d": 'p "q"',
        "f": [[1, 2]],
        "g": "spiffe://m/p",
        "e": {"code": "min", "parameters": {"k": "n", "rows": 5}},
        "h": 1,
        "i": "as voted",
        "j": 2,
    }
    assert find_difference(read, actual) is None
    for name in "abcdefg":
        assert find_difference(read, {**actual, name: "other"}) is not None, name
    assert find_difference({"a": 1}, {"a": 1, "b": 2}) is not None
    assert find_difference("ab", b"\xab") is None
    assert find_difference("ac", b"\xab") is not None


@pytest.mark.slow
def test_vote_example_matches_real_vote() -> None:
    vote = released()["vote"]
    assert (
        find_difference(parse_example(read_example_text("decision"), "vote    {"), to_plain_value(vote.body))
        is None
    )
    claim = parse_example(read_example_text("decision"), "claims: [")
    actual = to_plain_value(released()["permit"].body.claims[0])
    assert claim.pop("state") == "as voted"
    assert actual.pop("state") == to_plain_value(vote.body.judgements[0].state)
    assert find_difference(claim, actual) is None
    vote_request = parse_example(read_example_text("decision"), "ask     {")
    assert vote_request.pop("relied")[0] == released()["ask"].body.relied[0].hex()[:8]
    actual = to_plain_value(released()["ask"].body)
    del actual["relied"]
    assert find_difference(vote_request, actual) is None


def test_evaluation_trace_example_matches_real_trace() -> None:
    record_set, governances = read_bundle_without_roots(build_scenario().export_lineage_bundle().to_bytes())
    vote = released()["vote"]
    trace = to_plain_value(
        evaluate_vote_request(build_vote_context(vote, record_set, governances[vote.body.epoch])).trace
    )
    example = parse_example(read_example_text("judgement"))
    causes = trace["classes"][0]["judgement"]["outcome"].pop("causes")
    example_causes = example["classes"][0]["judgement"]["outcome"].pop("causes")
    assert len(example_causes) == 1
    assert f"causes: [...{len(causes)}]" in read_example_text("judgement")
    assert find_difference(example, trace) is None


def test_lineage_example_matches_real_records() -> None:
    coalition = MemoryCoalition()
    institute = coalition[INSTITUTE]
    first = released_by(coalition, NORTH)
    copy_execution_records(coalition, NORTH, INSTITUTE)
    intent = institute.intent("plain/pool", inputs=(first.id,))
    pool = institute.record_materialization(obtain_permit(coalition, intent, institute.evidence(intent)))
    for name, materialization in (("released", first), ("pool", pool)):
        assert (
            find_difference(
                parse_example(read_example_text("lineage"), f"    {name} "),
                to_plain_value(materialization.header.governance),
            )
            is None
        )


def test_delegation_example_evaluates_as_documented() -> None:
    """C1, C2 and T of credentials.md, made by the code; the finding is that of causes.md."""
    coalition = MemoryCoalition()
    institute = coalition[INSTITUTE]
    text = read_example_text("credentials")
    first, second, ticket = (parse_example(text, f"{label}  ") for label in ("C1", "C2", "T "))
    names = {}
    for link, delegator in ((first, None), (second, "operator/lead")):
        subject = link["subject"].removeprefix(f"spiffe://{INSTITUTE}/")
        grants: dict[str, Any] = {
            name: tuple(link[name]) for name in ("classes", "actions", "assets", "realms")
        }
        record = institute.credential(
            subject, kind=link["subject_kind"], delegator=delegator, delegations=link["delegations"], **grants
        )
        coalition.distribute_records(record)
        names[subject] = record
        body = to_plain_value(decode_body(record))
        body.setdefault("delegations", 0)
        assert find_difference({**link, "key": {"...": 0}}, body) is None
    assert names["operator/lead"].header.authority is None
    assert names["agent/fitter"].header.authority == names["operator/lead"].id
    ticket_record = institute.ticket("agent/fitter", ["plain/**"], run=ticket["run"])
    assert find_difference(ticket, to_plain_value(decode_body(ticket_record))) is None
    assert (
        coalition.decide(institute.intent("plain/fit", who="agent/fitter"), (ticket_record,)).status
        == "permitted"
    )
    other = coalition.decide(
        institute.intent("plain/other", who="agent/fitter", run="run-1"), (ticket_record,)
    )
    assert other.status == "refused"
    (cause,) = [to_plain_value(c) for c in other.causes if c.code == "credential_bound"]
    assert find_difference(parse_example(read_example_text("causes")), cause) is None
    normalized_text = " ".join(text.split())
    parameters = ", ".join(f"{name}={cause['parameters'][name]}" for name in ("bound", "wanted", "subject"))
    assert f"`credential_bound({parameters})`" in normalized_text


def test_misbehavior_proof_example_matches_golden_record() -> None:
    record = build_sample_records()["misbehaviour"]
    text = read_example_text("accountability")
    header = parse_example(text, "header")
    body = parse_example(text, "body")
    assert (
        find_difference(
            {**header, "subject": [], "member": record.header.member},
            {**to_plain_value(record.header), "subject": []},
        )
        is None
    )
    assert len(record.header.subject) == 2
    actual = to_plain_value(decode_body(record))
    assert find_difference(body, actual) is None


def test_epoch_example_matches_golden_record() -> None:
    record = build_sample_records()["epoch"]
    text = read_example_text("epochs")
    header = to_plain_value(record.header)
    assert find_difference(parse_example(text, "header"), header) is None
    example = parse_example(text, "body")
    body = to_plain_value(decode_body(record))
    for member in example["members"]:
        assert len(member["keys"]) == 1
        del member["keys"]
    for member in body["members"]:
        assert len(member.pop("keys")) == 1
    assert find_difference(example, body) is None
    state = verify_genesis(record)
    n = len(state.members)
    assert (n, state.quorum, compute_fault_tolerance(n), compute_quorum_size(n)) == (2, 2, 0, 2)
    assert len(record.signatures) == n
    assert (
        f"n = {n}, every decision needs q = {state.quorum} votes and f = {compute_fault_tolerance(n)} faults"
        in " ".join(text.split())
    )


def test_policy_example_matches_golden_record() -> None:
    body = to_plain_value(decode_body(build_sample_records()["policy"]))
    assert find_difference(parse_example(read_example_text("governance")), body) is None


def test_step_lifecycle_example_matches_golden_records() -> None:
    """Each record names those before it that the example says, and no other kind of the example."""
    sample_records = build_sample_records()
    rows = re.findall(r"^    (\w+) +\S", read_example_text("execution"), re.MULTILINE)
    assert rows == ["intent", "attestation", "ask", "vote", "permit", "start", "actuation", "verification"]
    ids = {sample_records[kind].id: kind for kind in rows}
    expected_references = {
        "attestation": {"intent"},
        "vote": {"intent", "ask"},
        "start": {"intent", "permit"},
        "actuation": {"intent", "permit", "start"},
        "verification": {"actuation"},
    }
    for kind, expected in expected_references.items():
        data = sample_records[kind].header_bytes + (sample_records[kind].body_bytes or b"")
        assert expected <= {other for record_id, other in ids.items() if record_id in data}, kind
    vote: Any = decode_body(sample_records["vote"])
    assert vote.judgements[0].outcome.mode == "restrict"
    intent: Any = decode_body(sample_records["intent"])
    assert (len(intent.classes[0].columns), intent.classes[0].asset) == (5, f"{GOLDEN_NORTH}/released")
    assert sample_records["verification"].header.outcome == "passed"
    assert sample_records["actuation"].header.outcome == "promoted"


def test_record_kind_example_matches_kinds_table() -> None:
    text = read_example_text("kinds")
    kind, outcome = re.findall(r'`(?:kind|outcome): "(\w+)"`', text)
    row = KINDS[kind]
    assert f"number {row.number}." in text
    assert outcome in row.adverse_outcomes
    assert row.select_log(outcome) == "governance"
    assert row.select_log("passed") == "execution"


def test_identifier_examples_have_documented_types() -> None:
    is_a = {
        "a member": MemberId,
        "a person": SpiffeId,
        "an asset": AssetId,
        "a pattern": AssetPattern,
        "a class": ClassName,
        "an environment": Realm,
    }
    rows = re.findall(r"^\| `([^`]+)` \| ([^:|]+?)(?:: .+)? \|$", read_example_text("names"), re.MULTILINE)
    assert len(rows) == 7
    for name, what in rows:
        msgspec.convert(name, is_a[what])
    member, person, asset, wildcard_pattern, member_pattern = (name for name, _ in rows[:5])
    assert {get_member_id(person), get_member_id(asset)} == {member}
    assert matches_pattern(wildcard_pattern, asset)
    assert matches_pattern(member_pattern, asset)
    assert not matches_pattern(wildcard_pattern, f"{member}/other")


def build_policy_request(**changes: Any) -> PolicyRequest:
    columns = tuple(
        ColumnFacts(name, named=name in ("time", "status")) for name in ("inst", "time", "age", "status")
    )
    fields: dict[str, Any] = {
        "subject": f"spiffe://{NORTH}/agent/x",
        "member": NORTH,
        "kind": "agent",
        "asset": f"{NORTH}/released",
        "writer": NORTH,
        "realm": "production",
        "classes": ("health/steward",),
        "data_classes": ("health/released",),
        "columns": columns,
        "rows_by": "inst",
        "context": ContextFacts(
            purpose="study", tier=0, fresh=False, weight=0, ticket=True, approvals=("health/dpo",)
        ),
    }
    return PolicyRequest(**{**fields, **changes})


def test_policy_example_evaluates_to_documented_outcome() -> None:
    text = (SPEC / "policy.md").read_text(encoding="utf-8").partition("### Example\n")[2]
    rules = compile_rules(text.partition("```\n")[2].partition("```")[0])
    table = dict(re.findall(r"^\| (mode|extent|obligations|needs|causes) \| (.+) \|$", text, re.MULTILINE))
    evaluation = evaluate_rules(rules, build_policy_request())
    assert isinstance(evaluation, Outcome)
    assert table["mode"] == f"*{evaluation.mode}*"
    assert "columns 1 and 3 (`time`, `status`)" in table["extent"]
    assert evaluation.extent.columns == ((1, 1), (3, 3))
    assert [to_plain_value(obligation) for obligation in evaluation.obligations] == [
        {"code": "min_group_rows", "parameters": {"column": "inst", "rows": 5}}
    ]
    assert table["obligations"] == "`min_group_rows` with `column` = `inst`, `rows` = 5"
    assert (table["needs"], evaluation.needs) == ("none", ())
    actual_causes = [(c.code, c.rule, dict(c.parameters)) for c in evaluation.causes]
    assert actual_causes == [
        ("small_groups", "small-groups", {}),
        ("column_not_needed", "minimisation", {"columns": "inst,age"}),
    ]
    assert table["causes"] == (
        "`small_groups`, rule `small-groups`; `column_not_needed`, rule `minimisation`, `columns` = `inst,age`"
    )
    context = ContextFacts(purpose="study", tier=0, fresh=False, weight=0, ticket=True)
    unapproved_evaluation = evaluate_rules(rules, build_policy_request(context=context))
    assert isinstance(unapproved_evaluation, Outcome)
    assert (unapproved_evaluation.mode, [to_plain_value(n) for n in unapproved_evaluation.needs]) == (
        "defer",
        [{"code": "approval", "parameters": {"class": "health/dpo"}}],
    )
    assert len(unapproved_evaluation.causes) == len(evaluation.causes) + 1
    stranger_evaluation = evaluate_rules(rules, build_policy_request(classes=("other",)))
    assert isinstance(stranger_evaluation, Outcome)
    assert stranger_evaluation.mode == "refuse"
    assert "no_authority" in {cause.code for cause in stranger_evaluation.causes}


def parse_hex_blocks(text: str) -> list[bytes]:
    """The blocks of spelled bytes in a text: hexadecimal in front of what is said of it."""
    blocks: list[bytes] = []
    for block in re.split(r"\n\n", text):
        lines = [re.match(r" {4,}((?:[0-9a-f]{2} ?)+)(?= {2}|$)", line) for line in block.splitlines()]
        if lines and all(lines):
            blocks.append(bytes.fromhex("".join(line[1] for line in lines if line)))
    return blocks


def test_response_frame_examples_match_encoded_bytes() -> None:
    text = (
        (SPEC / "peer.md")
        .read_text(encoding="utf-8")
        .partition("### 3.2 Examples\n")[2]
        .partition("\n## ")[0]
    )
    decline, records, page = parse_hex_blocks(text)
    expected = bytes(range(32))
    assert decline == frames.encode_frame(frames.DeclineFrame(code="records_missing", missing=(expected,)))
    assert records == frames.encode_frame(frames.RecordsFrame())
    assert page == frames.encode_frame(frames.PageFrame(incarnation=bytes(range(8)), position=41))
    for data in (decline, records, page):
        assert frames.encode_frame(frames.decode_response(data)) == data
        assert framing.FrameReader().feed(
            framing.encode_frame(framing.Frame(framing.FrameKind.RESPONSE, 1, data))
        )


def test_log_example_matches_signed_checkpoint() -> None:
    leaves = [bytes([number]) * 32 for number in (1, 2, 3)]
    witness = "south.example/node/n1"
    note = build_signed_checkpoint(3, compute_rfc_root(leaves)).note
    for block in (
        AddCheckpointRequest(2, tuple(compute_rfc_consistency_proof(2, leaves)), note.to_bytes())
        .to_bytes()
        .decode(),
        str(cosign(note, witness, OTHER_KEY, 1_800_000_000)),
        (
            f"{Verifier(ORIGIN, SIGNATURE_KEY_TYPE, KEY.public_key)}\n"
            f"{Verifier(witness, COSIGNATURE_KEY_TYPE, OTHER_KEY.public_key)}\n"
        ),
    ):
        assert textwrap.indent(block, "    ") in read_example_text("logs")
