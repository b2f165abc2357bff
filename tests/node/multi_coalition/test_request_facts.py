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

AT_HOME = build_policy_toml(
    {
        "*/patients": 'personal\ncolumns = { name = "personal", id = "identifier", sex = "plain", days = "plain" }',
        "*/released": "pooled",
        "*/**": "internal",
    },
    ("care", "study"),
    '[column_classes.pooled]\nquasi_identifier = ["*sex"]\n',
)
IN_STUDY = build_policy_toml(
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


def clinic(here: StudyHarness, north: StudyMember, institute: StudyMember) -> None:
    here.create_coalition("home", [north], AT_HOME, HOME_RULES)
    here.create_coalition("study", [north, institute], IN_STUDY, STUDY_RULES)
    north.make("patients")


def ask(north: StudyMember, *outputs: OutputSpec, **changes: Any) -> None:
    assert north.step(outputs, "patients", **{"wait_s": 0.0, **changes}).outcome in ("defer", "held")


def code(wording: str) -> SourceManifest:
    return SourceManifest(
        [{"assets.py": "00" * 32, "wording.py": wording * 32}], {"letters": [0], "pooled": [0]}
    )


def newest(member: StudyMember, coalition: str, run: str) -> str:
    """The intent of a run, as soon as it waits for an approval."""
    rows = member.reader(coalition).list_waiting_intents
    return wait_until_truthy(lambda: [row["intent"] for row in rows() if row["run"] == run and row["needs"]])[
        0
    ]


def facts(member: StudyMember, coalition: str, run: str) -> dict[str, str]:
    return in_words(member.reader(coalition).get_intent(newest(member, coalition, run))["facts"])


def in_words(facts: Any) -> dict[str, str]:
    return {
        fact["label"]: " ".join(
            "".join(part if isinstance(part, str) else f"<{part['name']}>" for part in line)
            for line in fact["lines"]
        )
        for fact in facts
    }


def see_a_result_wait(north: StudyMember, version: str) -> None:
    (cause,) = north.bridge.check_release(ReleaseRequest(version, "*", copying=True)).causes
    assert version in [row.get("version") for row in north.reader("study").list_waiting_intents()]
    north.bridge.report_refusal(
        RefusalRequest("study", "released", ["released"], cause.message, [cause.code])
    )
    for name in ("released", "study"):
        said = north.run_for_output("why", name)
        assert said.count("comity release approve") == said.count("release approve --coalition study") == 1, (
            said
        )

    # Without declared columns, too, the facts name the columns that either coalition withholds.
    ask(north, OutputSpec("released", reversible=True), run="bare")
    assert "drop <name> and <sex>." in facts(north, "study", "bare")["Withheld or masked"]
    create_approver(north, "study")(waits := newest(north, "study", "bare"))
    newer = north.record_outputs(north.bridge.get_step(waits, 20.0))["released"].actuation
    north.bridge.check_release(ReleaseRequest(newer, "*", copying=True))
    for result in (version, newer):
        shown = in_words(north.reader("study").get_result_details(result)["facts"])
        assert "was required to drop <name> and <sex>." in shown["Withheld or masked"]
        assert shown["Recipients"].startswith(
            f"Every other member (currently {INSTITUTE}) will receive a copy after"
        )
        assert shown["Result"].endswith("Version 2 is newer and is also awaiting approval.") == (
            result == version
        )


def test_request_summary_describes_data_and_recipients(here: StudyHarness) -> None:
    north = here.member(NORTH)
    institute = here.member(INSTITUTE)
    clinic(here, north, institute)
    patients = f"<patients>: <personal> data owned by {NORTH}. <identifier> columns: <id>. <personal> columns: <name>."

    # Letters are no table, so the records of the input have to tell.
    ask(north, OutputSpec("letters", external_effect=True), run="letters", purpose="care", sources=code("aa"))
    said = facts(north, "home", "letters")
    assert said["Requester"] == f"The automated pipeline <automation/dagster> at {NORTH}."
    assert said["Data read"].startswith(patients)
    assert "<personal> columns that may be present: <name>." in said["Data written"]
    assert said["Withheld or masked"] == "Nothing would be withheld or masked."
    assert "Its recipients are not recorded." in said["Recipients"]
    assert "receive a copy" not in said["Recipients"]
    assert said["Changes since the last approval"].startswith(
        "Your node has no record of an earlier valid approval"
    )
    letters = newest(north, "home", "letters")
    assert '"patients": "personal" data' in north.run_for_output("intent", "show", letters)

    create_approver(north, "home")(letters)
    ask(north, OutputSpec("letters", columns=["name"], external_effect=True), run="again", sources=code("bb"))
    changed = facts(north, "home", "again")["Changes since the last approval"]
    for line in (
        "changed in <wording.py>.",
        "The request now requests the columns <name>.",
        "The purpose was previously <care>.",
    ):
        assert line in changed
    assert changed.endswith("Unchanged: output names, inputs, requester, and coalition rules.")

    # Only the clinic's own node knows the names of data that cross into the study.
    released = OutputSpec("released", columns=["name", "id", "days", "sex"], reversible=True)
    ask(north, released, run="study")
    for member in (north, institute):
        said = facts(member, "study", "study")
        assert said["Data read"].startswith(patients if member is north else "Data whose name")
        assert "<personal> data" in said["Data read"]
        kept, gone = ("", " and <sex>") if member is north else (" and <sex>", "")
        assert said["Data written"].endswith(f"<id> (masked). Unclassified columns: <days>{kept}.")
        assert f"would have to drop <name>{gone}." in said["Withheld or masked"]
        assert "would have to replace id with a purpose-specific pseudonym" in said["Withheld or masked"]
        assert (
            f"allow {INSTITUTE} to receive a copy, subject to separate approval of each version"
            in said["Recipients"]
        )

    # A partner's people find a request whose code they have to review.
    ask(north, OutputSpec("pooled"), run="review", sources=code("aa"))
    said = facts(institute, "study", "review")
    assert "no record of a valid review" in said["Code"]
    assert "The rules do not allow any other member to receive a copy." in said["Recipients"]
    assert "comity code review" in institute.run_for_output("waiting")

    # A result waits, too.
    create_approver(north, "study")(waits := newest(north, "study", "study"))
    see_a_result_wait(north, north.record_outputs(north.bridge.get_step(waits, 20.0))["released"].actuation)

    # A classed column is not lost among many others.
    wide = [OutputSpec(f"wide{n}", columns=[f"c{n}_{c}" for c in range(20)]) for n in range(8)]
    ask(north, *wide, OutputSpec("wide_last", columns=["days", "name", "email"]), run="wide")
    said = facts(north, "home", "wide")
    assert "<personal> columns: <name>." in said["Data written"]
    assert "unclassified, but their names suggest personal data: <email>." in said["Data written"]
    assert max(map(len, said.values())) < 400
