"""Tests the summary shown at the top of an approval request, both to the requester's node and to a partner.

The requester is a clinic that has an internal policy, and shares a study coalition with the partner.
"""

from __future__ import annotations

from typing import Any

import pytest

from comity.node.client import OutputSpec, RefusalRequest, SourceManifest
from comity.node.client.governance_schemas import ReleaseRequest
from study_coalitions import (
    APPROVED,
    DEFERRED,
    INSTITUTE,
    NORTH,
    NOTHING_PERSONAL,
    StudyHarness,
    StudyMember,
    build_asset_rule,
    build_policy_toml,
    create_approver,
    wait_until_truthy,
)

pytestmark = pytest.mark.slow

HOME_POLICY = build_policy_toml(
    {
        "*/patients": 'personal\ncolumns = { name = "personal", id = "identifier", sex = "plain", days = "plain" }',
        "*/released": "pooled",
        "*/**": "internal",
    },
    ("care", "study"),
    '[column_classes.pooled]\nquasi_identifier = ["*sex"]\n',
)
STUDY_POLICY = build_policy_toml(
    {"*/released": "shared", "*/pooled": "pooled"},
    more=f'[[releases]]\ndata_class = "shared"\nrecipients = ["{INSTITUTE}"]\n'
    'approvals = ["officer"]\neach_version = true\n',
)
PSEUDONYMS = '@mode("restrict") @reason("identifier") @obliges("pseudonym(columns=id)")'
HOME_RULES = build_asset_rule("letters", DEFERRED, APPROVED) + build_asset_rule("wide*", DEFERRED, APPROVED)
HOME_RULES += NOTHING_PERSONAL.replace('== "personal"', '== "quasi_identifier"')
STUDY_RULES = (
    NOTHING_PERSONAL
    + build_asset_rule("released", DEFERRED, APPROVED)
    + build_asset_rule("released", PSEUDONYMS)
)
REVIEWED = f'context.code_reviewer_members.contains("{INSTITUTE}")'
STUDY_RULES += build_asset_rule(
    "pooled", f'@mode("defer") @reason("unreviewed") @needs("code_review(member={INSTITUTE})")', REVIEWED
)


def set_up_clinic(harness: StudyHarness, north: StudyMember, institute: StudyMember) -> None:
    harness.create_coalition("home", [north], HOME_POLICY, HOME_RULES)
    harness.create_coalition("study", [north, institute], STUDY_POLICY, STUDY_RULES)
    north.materialize("patients")


def submit_deferred_step(north: StudyMember, *outputs: OutputSpec, **changes: Any) -> None:
    assert north.step(outputs, "patients", **{"wait_s": 0.0, **changes}).outcome in ("defer", "held")


def build_manifest(wording: str) -> SourceManifest:
    return SourceManifest(
        [{"assets.py": "00" * 32, "wording.py": wording * 32}], {"letters": [0], "pooled": [0]}
    )


def wait_for_newest_intent(member: StudyMember, coalition: str, run: str) -> str:
    """The intent of a run, as soon as it waits for an approval."""
    rows = member.reader(coalition).list_waiting_intents
    return wait_until_truthy(lambda: [row["intent"] for row in rows() if row["run"] == run and row["needs"]])[
        0
    ]


def get_facts(member: StudyMember, coalition: str, run: str) -> dict[str, str]:
    return format_facts(
        member.reader(coalition).get_intent(wait_for_newest_intent(member, coalition, run))["facts"]
    )


def format_facts(get_facts: Any) -> dict[str, str]:
    return {
        fact["label"]: " ".join(
            "".join(part if isinstance(part, str) else f"<{part['name']}>" for part in line)
            for line in fact["lines"]
        )
        for fact in get_facts
    }


def assert_result_waits(north: StudyMember, version: str) -> None:
    (cause,) = north.bridge.check_release(ReleaseRequest(version, "*", copying=True)).causes
    assert version in [row.get("version") for row in north.reader("study").list_waiting_intents()]
    north.bridge.report_refusal(
        RefusalRequest("study", "released", ["released"], cause.message, [cause.code])
    )
    for name in ("released", "study"):
        output = north.run_for_output("why", name)
        assert (
            output.count("comity release approve") == output.count("release approve --coalition study") == 1
        ), output

    # Without declared columns, too, the facts name the columns that either coalition withholds.
    submit_deferred_step(north, OutputSpec("released", reversible=True), run="bare")
    assert "drop <name> and <sex>." in get_facts(north, "study", "bare")["Withheld or masked"]
    create_approver(north, "study")(waiting_intent := wait_for_newest_intent(north, "study", "bare"))
    newer = north.record_outputs(north.bridge.get_step(waiting_intent, 20.0))["released"].actuation
    north.bridge.check_release(ReleaseRequest(newer, "*", copying=True))
    for result in (version, newer):
        result_facts = format_facts(north.reader("study").get_result_details(result)["facts"])
        assert "was required to drop <name> and <sex>." in result_facts["Withheld or masked"]
        assert result_facts["Recipients"].startswith(
            f"Every other member (currently {INSTITUTE}) will receive a copy after"
        )
        assert result_facts["Result"].endswith("Version 2 is newer and is also awaiting approval.") == (
            result == version
        )


def test_request_summary_describes_data_and_recipients(study_harness: StudyHarness) -> None:
    north = study_harness.member(NORTH)
    institute = study_harness.member(INSTITUTE)
    set_up_clinic(study_harness, north, institute)
    patients = f"<patients>: <personal> data owned by {NORTH}. <identifier> columns: <id>. <personal> columns: <name>."

    # Letters are no table, so the records of the input have to tell.
    submit_deferred_step(
        north,
        OutputSpec("letters", external_effect=True),
        run="letters",
        purpose="care",
        sources=build_manifest("aa"),
    )
    intent_facts = get_facts(north, "home", "letters")
    assert intent_facts["Requester"] == f"The automated pipeline <automation/dagster> at {NORTH}."
    assert intent_facts["Data read"].startswith(patients)
    assert "<personal> columns that may be present: <name>." in intent_facts["Data written"]
    assert intent_facts["Withheld or masked"] == "Nothing would be withheld or masked."
    assert "Its recipients are not recorded." in intent_facts["Recipients"]
    assert "receive a copy" not in intent_facts["Recipients"]
    assert intent_facts["Changes since the last approval"].startswith(
        "Your node has no record of an earlier valid approval"
    )
    letters_intent = wait_for_newest_intent(north, "home", "letters")
    assert '"patients": "personal" data' in north.run_for_output("intent", "show", letters_intent)

    create_approver(north, "home")(letters_intent)
    submit_deferred_step(
        north,
        OutputSpec("letters", columns=["name"], external_effect=True),
        run="again",
        sources=build_manifest("bb"),
    )
    changed = get_facts(north, "home", "again")["Changes since the last approval"]
    for line in (
        "changed in <wording.py>.",
        "The request now requests the columns <name>.",
        "The purpose was previously <care>.",
    ):
        assert line in changed
    assert changed.endswith("Unchanged: output names, inputs, requester, and coalition rules.")

    # Only the clinic's own node knows the names of data that cross into the study.
    released_output = OutputSpec("released", columns=["name", "id", "days", "sex"], reversible=True)
    submit_deferred_step(north, released_output, run="study")
    for member in (north, institute):
        intent_facts = get_facts(member, "study", "study")
        assert intent_facts["Data read"].startswith(patients if member is north else "Data whose name")
        assert "<personal> data" in intent_facts["Data read"]
        kept_suffix, dropped_suffix = ("", " and <sex>") if member is north else (" and <sex>", "")
        assert intent_facts["Data written"].endswith(
            f"<id> (masked). Unclassified columns: <days>{kept_suffix}."
        )
        assert f"would have to drop <name>{dropped_suffix}." in intent_facts["Withheld or masked"]
        assert (
            "would have to replace id with a purpose-specific pseudonym" in intent_facts["Withheld or masked"]
        )
        assert (
            f"allow {INSTITUTE} to receive a copy, subject to separate approval of each version"
            in intent_facts["Recipients"]
        )

    # A partner's people find a request whose code they have to review.
    submit_deferred_step(north, OutputSpec("pooled"), run="review", sources=build_manifest("aa"))
    intent_facts = get_facts(institute, "study", "review")
    assert "no record of a valid review" in intent_facts["Code"]
    assert "The rules do not allow any other member to receive a copy." in intent_facts["Recipients"]
    assert "comity code review" in institute.run_for_output("waiting")

    # A result waits, too.
    create_approver(north, "study")(waiting_intent := wait_for_newest_intent(north, "study", "study"))
    assert_result_waits(
        north, north.record_outputs(north.bridge.get_step(waiting_intent, 20.0))["released"].actuation
    )

    # A classed column is not lost among many others.
    wide_outputs = [OutputSpec(f"wide{n}", columns=[f"c{n}_{c}" for c in range(20)]) for n in range(8)]
    submit_deferred_step(
        north, *wide_outputs, OutputSpec("wide_last", columns=["days", "name", "email"]), run="wide"
    )
    intent_facts = get_facts(north, "home", "wide")
    assert "<personal> columns: <name>." in intent_facts["Data written"]
    assert "unclassified, but their names suggest personal data: <email>." in intent_facts["Data written"]
    assert max(map(len, intent_facts.values())) < 400
