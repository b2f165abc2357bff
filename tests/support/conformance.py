"""Generates the conformance vectors: one coalition's vote requests of every kind, each with one voter's vote.

`scripts/conformance` writes the vectors into the package, and a test compares the packaged vectors with the output of
this module.
"""

from __future__ import annotations

from typing import Any

import msgspec

from attestation_builders import add_device_vectors, sign_reference_values
from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.bundles.exporting import export_bundle
from comity.attestation.evaluation.adverse import ANCESTOR_FAILED, OUT_OF_DATE
from comity.attestation.state_machines.record_set import RecordSet
from comity.attestation.state_machines.voter import SendVote, VoteRequestArrived
from comity.protocol.bodies.contradictions import build_misbehavior_proof
from comity.protocol.bodies.execution import (
    ColumnAnnotation,
    Content,
    Observation,
    OutputPartition,
    PartitionGroup,
)
from comity.protocol.bodies.governance import AssetRule, ColumnClass, Export
from comity.protocol.bodies.outcome import Obligation
from comity.protocol.decision_inputs.code_reviews import AUTHORED, REVIEWED
from comity.protocol.decision_inputs.column_classes import ClassifiedColumns, compute_column_key
from comity.protocol.decision_inputs.editions import EDITION_LIMITS, Edition
from comity.protocol.decision_inputs.extracts import build_extract_id
from comity.protocol.decision_inputs.vouchers import RecognizedEpoch
from comity.protocol.exchange.bundle import Bundle
from comity.protocol.limits import ADVERSE_PER_VOTE_MAX, STATE_ENTRIES_MAX
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.identifiers import sha256
from lineage_scenarios import (
    COLUMNS,
    build_crossing_input,
    copy_execution_records,
    materialize_released_asset,
    obtain_permit,
)
from linked_coalitions import VOUCHED_RULE, CarrierMember, build_recognition
from memory_coalition import (
    BOARD,
    CONTEXT,
    INSTITUTE,
    NORTH,
    RULES,
    SOUTH,
    START,
    YEAR,
    MemoryCoalition,
    build_policy_body,
)
from next_epochs import build_next_epoch

_CHECK_AND_REVERSIBILITY_RULES = f"""
@id("unchecked") @mode("defer") @reason("check_missing") @needs("approval(class=data-steward)")
forbid(principal, action == Action::"materialize", resource == Asset::"{INSTITUTE}/plain/demanding")
unless {{ context.input_checks.contains("plain/counted:row_count") }};

@id("lasting") @mode("defer") @reason("cannot_be_taken_back") @needs("approval(class=data-steward)")
forbid(principal, action == Action::"materialize", resource is Asset) when {{ context.external_effect }};

@id("lost") @mode("restrict") @reason("not_kept") @obliges("keep_before")
forbid(principal, action == Action::"materialize", resource is Asset)
when {{ !context.reversible && resource.name like "*/plain/lasting/*" }};
"""
_THIRD_EDITION_RULES = """
@id("fresh") @mode("defer") @reason("evidence_old") @needs("fresh")
forbid(principal, action == Action::"materialize", resource is Asset)
when { resource.name like "*/plain/fresh" } unless { context.fresh };

@id("replaced") @mode("restrict") @reason("pseudonyms") @obliges("pseudonym(class=quasi_identifier)")
forbid(principal, action == Action::"materialize", resource is Asset) when { resource.name like "*/replaced" };
"""
CODE_REVIEW_RULES = """
@id("agents-code") @mode("defer") @reason("code_not_reviewed") @needs("code_review")
forbid(principal, action == Action::"materialize", resource is Asset)
when { resource.name like "*/plain/coded*" && context.code_by_agent }
unless { context.code_reviewer_members.contains(principal.member) };

@id("owners-review") @mode("defer") @reason("code_not_reviewed") @needs("code_review")
forbid(principal, action == Action::"materialize", resource is Asset) when { resource.name like "*/plain/shared" }
unless { context.code_reviewer_members.containsAll(context.input_owners) };

@id("forge") @mode("defer") @reason("code_not_reviewed") @needs("code_review(class=agent)")
forbid(principal, action == Action::"materialize", resource is Asset) when { resource.name like "*/plain/merged" }
unless { context.code_reviews.contains("agent") };
"""

UNBOUND_ASSET_RULES = tuple(
    AssetRule(f"*/plain/{name}", "plain", unbound=said, bound=not said)
    for name, said in (("loose", True), ("bound", False))
)
_WIDE_TABLE_COLUMNS = tuple(f"{number:x}" for number in range(1_030))
CLASSIFIED_ASSET_RULES = tuple(
    AssetRule(f"*/{name}", "plain", tuple(ColumnClass(column, given) for column in columns))
    for name, columns, given in (
        ("classed", ("age", "inst", "Größe"), "quasi_identifier"),
        ("replaced", ("age", "inst"), "quasi_identifier"),
        ("lowered", ("age", "inst"), "plain"),
        ("wide", _WIDE_TABLE_COLUMNS, "answer"),
    )
)
_CLASSES_BY_COLUMN_NAME = tuple(ColumnClass(name, "quasi_identifier") for name in ("*zip_code", "born"))
NAME_PATTERN_ASSET_RULES = (
    AssetRule(
        "*/named/listed", "plain", (ColumnClass("zip_code", "plain"),), column_classes=_CLASSES_BY_COLUMN_NAME
    ),
    AssetRule("*/named/**", "plain", column_classes=_CLASSES_BY_COLUMN_NAME),
)


_OVERRIDDEN_RULES = ("personal-stays",)
_ALLOWED_COLUMNS = ("ward", "Email", "login", "born", "mean_age", "contact")
EXPORTS = tuple(
    AssetRule(f"*/exports/{name}", "outgoing", export=export)
    for name, export in (
        ("unlisted", Export(any_column=False, lifts=_OVERRIDDEN_RULES)),
        ("listed", Export(False, _ALLOWED_COLUMNS, lifts=_OVERRIDDEN_RULES, withheld=("notes",))),
        (
            "decided",
            Export(False, _ALLOWED_COLUMNS, ("mean_age",), ("login",), ("email",), lifts=_OVERRIDDEN_RULES),
        ),
        (
            "by_class",
            Export(False, _ALLOWED_COLUMNS, replaced_classes=("personal",), lifts=_OVERRIDDEN_RULES),
        ),
        ("any", Export(any_column=True, plain=("login",), lifts=_OVERRIDDEN_RULES)),
    )
)
_EXPORT_RULES = """
@id("personal-stays") @mode("restrict") @reason("personal_column")
forbid(principal, action == Action::"include", resource in DataClass::"outgoing")
when { resource.column_class == "personal" };

@id("mask-decided") @mode("restrict") @reason("mask") @obliges("fixed(columns=email)")
forbid(principal, action == Action::"materialize", resource is Asset) when { resource.name like "*/exports/decided" };

@id("mask-class") @mode("restrict") @reason("mask") @obliges("fixed(class=personal)")
forbid(principal, action == Action::"materialize", resource is Asset) when { resource.name like "*/exports/by_class" };
"""

_REGION = ("east.example", "west.example", "far.example")


class _VectorBuilder:
    """The state shared by the vector scenarios: the test coalition, reusable record IDs, and the votes cast."""

    def __init__(self, edition: Edition) -> None:
        policy = build_policy_body(RULES + _CHECK_AND_REVERSIBILITY_RULES, observation_weight=100_000)
        if edition is not Edition.FIRST:
            policy = msgspec.structs.replace(policy, assets=(*UNBOUND_ASSET_RULES, *policy.assets))
        if edition >= Edition.THIRD:
            policy = msgspec.structs.replace(policy, assets=(*CLASSIFIED_ASSET_RULES, *policy.assets))
            policy = msgspec.structs.replace(policy, rules=policy.rules + _THIRD_EDITION_RULES)
        if edition >= Edition.FOURTH:
            self.region = MemoryCoalition((NORTH, *_REGION), edition=edition)
            policy = msgspec.structs.replace(
                policy,
                assets=(*NAME_PATTERN_ASSET_RULES, AssetRule("*/shared/**", "shared"), *policy.assets),
                rules=policy.rules + CODE_REVIEW_RULES + VOUCHED_RULE,
                recognises=(build_recognition(self.region, "The Region"),),
                critical=("recognises",),
            )
        if edition >= Edition.SIXTH:
            policy = msgspec.structs.replace(
                policy,
                assets=(*EXPORTS, *policy.assets),
                rules=policy.rules + _EXPORT_RULES,
                closed=("outgoing",),
                column_classes=(ColumnClass("*email", "personal"),),
                critical=("closed", "column_classes", "recognises"),
            )
        self.world = MemoryCoalition(
            policy=policy, edition=edition, publishers=(BOARD,) * (edition >= Edition.THIRD)
        )
        if edition >= Edition.THIRD:
            self.world.distribute_records(sign_reference_values(self.world[BOARD]))
        self.edition = edition
        self.votes: list[bytes] = []
        self.inputs: list[bytes] = []
        self.made = b""

    def request_votes(self, intent: SignedRecord, *offered: SignedRecord) -> Any:
        tracked = self.world.decide(intent, offered)
        chosen = tracked.votes.get(BOARD) or next(iter(tracked.votes.values()))
        self.votes.append(chosen.id)
        self.world[intent.header.member].holdings.admit([v.record for v in tracked.votes.values()])
        return tracked


def build_conformance_bundle(edition: Edition) -> Bundle:
    """Build a bundle of votes covering every outcome, cause, and need of `edition` that the test setup can produce."""
    builder = _VectorBuilder(edition)
    parts = (
        _add_basic_vectors,
        _add_lineage_vectors,
        _add_tier_vectors,
        _add_approval_vectors,
        _add_delegation_vectors,
        _add_data_check_vectors,
        _add_agent_check_vectors,
        _add_adverse_record_vectors,
        _add_contradiction_vectors,
        _add_owner_rule_vectors,
        _add_revoked_credential_vectors,
        _add_invalidated_ancestor_vectors,
        *(
            ()
            if edition is Edition.FIRST
            else (
                _add_unbound_input_vectors,
                _add_dependent_output_vectors,
                _add_multi_partition_start_vectors,
            )
        ),
        *(
            (
                _add_column_class_vectors,
                _add_cross_coalition_vectors,
                _add_extract_vectors,
                _add_class_obligation_vectors,
                add_device_vectors,
            )
            if edition >= Edition.THIRD
            else ()
        ),
        *((_add_code_review_vectors, _add_voucher_vectors) if edition >= Edition.FOURTH else ()),
        *((_add_salted_digest_vector,) if edition >= Edition.FIFTH else ()),
        *((_add_export_vectors,) if edition >= Edition.SIXTH else ()),
        _add_superseded_epoch_vector,
    )
    for part in parts:
        part(builder)
    return export_bundle(builder.votes, _merge_record_sets(builder.world))


def _add_basic_vectors(telling: _VectorBuilder) -> None:
    """Add vectors for a permitted step, a refused step, and an intent that contains both kinds of output."""
    north = telling.world[NORTH]
    telling.request_votes(north.intent("plain/a"))
    telling.request_votes(north.intent("forbidden/a"))
    telling.request_votes(north.intent("plain/a", "forbidden/b", run="both"))
    telling.request_votes(north.intent(f"{SOUTH}/plain/a"))
    for run, reversible, external in (
        ("lost", False, False),
        ("sent", True, True),
        ("sent-and-lost", False, True),
    ):
        group = PartitionGroup(
            asset=f"{NORTH}/plain/lasting/{run}",
            items=(OutputPartition(generation=1),),
            reversible=reversible,
            external_effect=external,
        )
        telling.request_votes(north.intent(groups=(group,), run=run))


def _add_dependent_output_vectors(telling: _VectorBuilder) -> None:
    """Add vectors for an intent whose outputs derive from each other.

    A derived output inherits its parents' classes, restrictions, refusals, and needs.
    """
    names = (
        "patients",
        "from-patients",
        "released",
        "from-released",
        "forbidden/c",
        "from-forbidden",
        "pooled",
        "last",
    )
    parents = {1: (0,), 3: (1, 2), 5: (4,), 7: (3, 6)}
    groups = tuple(
        PartitionGroup(
            asset=f"{NORTH}/{name}",
            items=(OutputPartition(generation=1),),
            columns=COLUMNS if name == "released" else (),
            parents=parents.get(index, ()),
        )
        for index, name in enumerate(names)
    )
    telling.request_votes(telling.world[NORTH].intent(groups=groups, run="parents"))
    telling.request_votes(telling.world[NORTH].intent(groups=groups[:4], run="whole"))
    later = msgspec.structs.replace(groups[0], parents=(1,))
    telling.request_votes(telling.world[NORTH].intent(groups=(later, groups[2]), run="too-early"))


def _add_lineage_vectors(telling: _VectorBuilder) -> None:
    """Add vectors for lineage, restrictions, owners, consent, and transitions."""
    world = telling.world
    north = telling.world[NORTH]
    south = telling.world[SOUTH]
    institute = telling.world[INSTITUTE]
    for name in (NORTH, SOUTH):
        telling.inputs.append(materialize_released_asset(world, name).id)
        copy_execution_records(world, name, INSTITUTE)
    restricted = north.intent(
        "released", inputs=(), columns=COLUMNS, purpose="survival_study", run="restricted"
    )
    telling.request_votes(restricted)
    telling.request_votes(
        north.intent("released", columns=("inst", "age"), purpose="survival_study", run="nothing-left")
    )
    telling.request_votes(institute.intent("plain/live", inputs=telling.inputs))
    world.distribute_records(south.owner_policy(1, released=("standing", START + YEAR)))
    telling.request_votes(institute.intent("plain/standing", inputs=telling.inputs))
    world.distribute_records(
        south.owner_policy(
            2,
            released=("standing", START + YEAR),
            rules='@id("ok") permit(principal, action, resource);\n'
            '@id("agents") @mode("refuse") @reason("owner_admits_no_agents")\n'
            'forbid(principal, action == Action::"materialize", resource) when { principal.kind == "agent" };',
        )
    )
    made = institute.record_materialization(
        obtain_permit(world, institute.intent("plain/made", inputs=telling.inputs))
    )
    world.distribute_records(
        north.transition(f"{INSTITUTE}/plain/after"), south.transition(f"{INSTITUTE}/plain/after")
    )
    telling.request_votes(institute.intent("plain/after", inputs=(made.id,)))
    telling.request_votes(institute.intent("plain/unknown", inputs=(sha256(b"no such actuation"),)))
    telling.made = made.id


def _add_tier_vectors(telling: _VectorBuilder) -> None:
    """Add vectors for trust tiers and trust downgrades."""
    world = telling.world
    institute = telling.world[INSTITUTE]
    guarded = institute.intent("guarded")
    telling.request_votes(guarded)
    attested = institute.intent("guarded", run="attested")
    high = institute.record_materialization(
        telling.request_votes(attested, institute.evidence(attested)).permit.record
    )
    telling.request_votes(institute.intent("plain/low", inputs=(high.id,)))
    world.distribute_records(institute.transition(f"{INSTITUTE}/plain/down", "trust", tier_to=0))
    telling.request_votes(institute.intent("plain/down", inputs=(high.id,)))
    spliced = institute.intent("guarded", run="spliced")
    telling.request_votes(spliced, institute.evidence(attested))


def _add_approval_vectors(telling: _VectorBuilder) -> None:
    """Add vectors for a missing, a valid, and an expired approval."""
    world = telling.world
    south = telling.world[SOUTH]
    institute = telling.world[INSTITUTE]
    south.credential(
        "operator/dpo",
        classes=("data-protection-officer",),
        actions=("approve",),
        assets=(f"{INSTITUTE}/**",),
    )
    world.distribute_records(south.credentials["operator/dpo"][1])
    pooled = institute.intent("pooled")
    telling.request_votes(pooled)
    approved = institute.intent("pooled", run="approved")
    institute.holdings.admit([south.approve("operator/dpo", approved)])
    telling.request_votes(approved)
    stale = institute.intent("pooled", run="stale")
    institute.holdings.admit([south.approve("operator/dpo", stale, not_after=START - 1)])
    telling.request_votes(stale)


def _add_delegation_vectors(telling: _VectorBuilder) -> None:
    """Add vectors for delegated credentials, tickets, credential scope, and expiry."""
    world = telling.world
    institute = telling.world[INSTITUTE]
    institute.credential("operator/lead", delegations=2)
    institute.credential(
        "agent/fitter", kind="agent", under="operator/lead", assets=(f"{INSTITUTE}/plain/**",), delegations=0
    )
    institute.credential("agent/wide", kind="agent", under="operator/lead", delegations=2)
    institute.credential("automation/old", kind="automation", held_by="node/n1", not_after=START)
    institute.credential(
        "automation/preview", kind="automation", held_by="node/n1", realms=("preview/feature",)
    )
    world.distribute_records(*(record for _, record in institute.credentials.values()))
    telling.request_votes(
        institute.intent("plain/fit", who="agent/fitter"), institute.ticket("agent/fitter", ["plain/fit"])
    )
    telling.request_votes(institute.intent("plain/fit", who="agent/fitter", run="run-2"))
    telling.request_votes(
        institute.intent("plain/fit", who="agent/fitter", run="run-3"),
        institute.ticket("agent/fitter", ["plain/other"], run="run-3"),
    )
    telling.request_votes(
        institute.intent("guarded", who="agent/fitter", run="run-4"),
        institute.ticket("agent/fitter", ["guarded"], run="run-4"),
    )
    telling.request_votes(
        institute.intent("plain/fit", who="agent/wide", run="run-5"),
        institute.ticket("agent/wide", ["plain/fit"], run="run-5"),
    )
    telling.request_votes(
        institute.intent("plain/agent", who="agent/fitter", run="run-6", inputs=telling.inputs),
        institute.ticket("agent/fitter", ["plain/**"], run="run-6"),
    )
    once = institute.ticket("agent/fitter", ["plain/**"], run="")
    for run, asset in (("run-7", "plain/one"), ("run-7", "plain/two"), ("run-8", "plain/one")):
        telling.request_votes(institute.intent(asset, who="agent/fitter", run=run, under=once), once)
    telling.request_votes(institute.intent("plain/one", who="agent/fitter", run="run-9"), once)
    telling.request_votes(institute.intent("plain/old", who="automation/old"))
    preview = telling.request_votes(
        institute.intent("plain/p", who="automation/preview", realm="preview/feature")
    )
    trial = institute.record_materialization(preview.permit.record)
    telling.request_votes(institute.intent("plain/q", inputs=(trial.id,)))


def _add_data_check_vectors(telling: _VectorBuilder) -> None:
    """Add vectors for a rule that requires a passed data check on its inputs.

    The vectors vary who reported the check, on which version, and how often.
    """
    world = telling.world
    institute, north, south, board = (world[name] for name in (INSTITUTE, NORTH, SOUTH, BOARD))
    days = [
        PartitionGroup(
            asset=f"{INSTITUTE}/plain/counted", items=(OutputPartition(generation=1, partition=day),)
        )
        for day in ("monday", "tuesday")
    ]
    first, second = (
        institute.record_materialization(
            obtain_permit(world, institute.intent(groups=(day,), run="count"))
        ).id
        for day in days
    )
    for run, observations in (
        ("unchecked", ()),
        (
            "by-others",
            (north.sign_check_result(first, "row_count"), north.sign_verification(second, "row_count")),
        ),
        (
            "again",
            (north.sign_verification(first), south.sign_verification(first, "row_count", "read_by_hand")),
        ),
        (
            "half",
            (institute.sign_check_result(first, "row_count"), institute.sign_check_result(first, "no_gaps")),
        ),
        ("a-warning", (institute.sign_check_result(second, "row_count", "observed"),)),
        (
            "another-name",
            (institute.sign_check_result(second, "x/y:row_count"), board.observe(second, "passed")),
        ),
        ("whole", (institute.sign_verification(second, "row_count"),)),
    ):
        institute.holdings.admit(observations)
        telling.request_votes(institute.intent("plain/demanding", inputs=(first, second), run=run))


def _add_agent_check_vectors(telling: _VectorBuilder) -> None:
    """Add vectors for data checks reported by an agent, before and after the agent's credential is revoked."""
    world = telling.world
    institute = telling.world[INSTITUTE]
    credential = institute.credential("agent/checker", kind="agent", actions=("observe",))
    own = institute.node
    versions = list[bytes]()
    for kind in ("observation", "verification"):
        counted = PartitionGroup(
            asset=f"{INSTITUTE}/plain/counted", items=(OutputPartition(generation=1, partition=f"by-{kind}"),)
        )
        version_id = institute.record_materialization(
            obtain_permit(world, institute.intent(groups=(counted,), run=kind))
        ).id
        institute.node = institute.credentials["agent/checker"][0]
        report = (
            institute.sign_check_result(version_id, "row_count")
            if kind == "observation"
            else institute.sign_verification(version_id, "row_count")
        )
        institute.node = own
        institute.holdings.admit([credential, report])
        versions.append(version_id)
        telling.request_votes(
            institute.intent("plain/demanding", inputs=(version_id,), run=f"by-an-agent-{kind}")
        )
    world.distribute_records(institute.revoke(credential.id))
    for number, version_id in enumerate(versions):
        telling.request_votes(
            institute.intent("plain/demanding", inputs=(version_id,), run=f"fallen-{number}")
        )


def _add_adverse_record_vectors(telling: _VectorBuilder) -> None:
    """Add vectors for mixed input partitions, corroborated inputs, and failure reports or revocations."""
    world = telling.world
    north = telling.world[NORTH]
    institute = telling.world[INSTITUTE]
    own = institute.record_materialization(obtain_permit(world, institute.intent("plain/own")))
    mixed = PartitionGroup(
        asset=f"{INSTITUTE}/plain/mixed",
        items=(
            OutputPartition(generation=1, partition="a", inputs=(own.id,)),
            OutputPartition(generation=1, partition="b", inputs=(telling.made,)),
        ),
    )
    telling.request_votes(institute.intent(groups=(mixed,)))
    corroborated = institute.intent("plain/corroborated", inputs=(own.id,))
    institute.holdings.admit([north.observe(own.id, "passed", weight=200_000)])
    telling.request_votes(corroborated)
    world.distribute_records(institute.observe(own.id, "failed"))
    telling.request_votes(institute.intent("plain/failed", inputs=(own.id,)))
    institute.credential("automation/lost", kind="automation", held_by="node/n1")
    lost = institute.credentials["automation/lost"][1]
    world.distribute_records(lost, institute.revoke(lost.id))
    telling.request_votes(institute.intent("plain/lost", who="automation/lost"))


def _add_contradiction_vectors(telling: _VectorBuilder) -> None:
    """Add vectors for members that sign contradictory records.

    The cases are a version slot that was materialized twice, where the voter has either the other materialization
    record or only the proof of misbehavior, and a vote request that conflicts with another request, which gets a second
    vote.
    """
    world = telling.world
    institute = telling.world[INSTITUTE]
    made = [
        institute.record_materialization(obtain_permit(world, institute.intent("plain/slot", run=run)))
        for run in ("1", "2")
    ]
    one, two = (institute.holdings.get(record.id) for record in made)
    telling.request_votes(institute.intent("plain/both", inputs=(made[0].id, made[1].id)))
    world.distribute_records(_sign_misbehavior_proof(world, one, two))
    telling.request_votes(institute.intent("plain/proved", inputs=(made[1].id,)))
    tracked = world.decide(institute.intent("plain/asked", run="asked"))
    body = msgspec.structs.replace(tracked.ask.body, salt=NO_SALT, relied=())
    second = institute.node.create_record("ask", body, START, subject=(tracked.intent.id,))
    board = world[BOARD]
    board.holdings.admit([second])
    world.distribute_records(
        _sign_misbehavior_proof(world, tracked.ask, board.holdings.get(second.id)), only=[BOARD]
    )
    board.voter = type(board.voter)(board.node, board.holdings, START - 3600)
    (vote,) = [
        effect.vote
        for effect in board.voter.handle(START, VoteRequestArrived(tracked.ask.record, tracked.attached))
        if isinstance(effect, SendVote)
    ]
    board.holdings.admit([vote])
    telling.votes.append(vote.id)


def _sign_misbehavior_proof(world: MemoryCoalition, one: Any, other: Any) -> SignedRecord:
    body = build_misbehavior_proof(one, other)
    assert body is not None
    return world[NORTH].node.create_record("misbehaviour", body, START, subject=(one.id, other.id))


def _add_owner_rule_vectors(telling: _VectorBuilder) -> None:
    """Add vectors for owner policies.

    In the first case, an owner imposes more obligations than a record can contain. In the second, only one voter has an
    owner's latest consent, which expires soon.
    """
    world = telling.world
    south = telling.world[SOUTH]
    institute = telling.world[INSTITUTE]
    rules = '@id("ok") permit(principal, action, resource);\n'
    for rows in range(2, 3 + STATE_ENTRIES_MAX):
        rules += (
            f'@id("r{rows}") @mode("restrict") @reason("small_group") @obliges("min_group_rows(rows={rows})")\n'
            'forbid(principal, action == Action::"materialize", resource);\n'
        )
    standing = ("standing", START + YEAR)
    world.distribute_records(south.owner_policy(3, released=standing, rules=rules))
    telling.request_votes(institute.intent("released", columns=COLUMNS, inputs=telling.inputs, run="obliged"))
    world.distribute_records(south.owner_policy(4, released=standing))
    world.distribute_records(south.owner_policy(5, released=("standing", START + 90)), only=[BOARD])
    telling.request_votes(institute.intent("plain/short", inputs=telling.inputs, run="short"))


def _add_revoked_credential_vectors(telling: _VectorBuilder) -> None:
    """Add vectors for inputs that were materialized under a credential that has since been revoked.

    The vectors cover both the rule of an owner who defers steps with tainted inputs and the checks that every voter
    applies.
    """
    world = telling.world
    south = telling.world[SOUTH]
    institute = telling.world[INSTITUTE]
    rules = (
        '@id("ok") permit(principal, action, resource);\n'
        '@id("wary") @mode("defer") @reason("input_marked_unseen") @needs("approval(class=data-steward)")\n'
        'forbid(principal, action == Action::"materialize", resource) when { context.input_marked };'
    )
    world.distribute_records(south.owner_policy(6, released=("standing", START + YEAR), rules=rules))
    telling.request_votes(institute.intent("plain/unmarked", inputs=telling.inputs, run="unmarked"))
    world.distribute_records(south.revoke(south.credentials["automation/main"][1].id))
    telling.request_votes(institute.intent("plain/marked", inputs=telling.inputs, run="marked"))
    telling.request_votes(institute.intent("plain/marked", inputs=telling.inputs[:1], run="half"))
    # A vote reports the problem once, even if more records repeat it than a vote has room for.
    again = [
        south.suspend(south.credentials["automation/main"][1].id, START + YEAR + n)
        for n in range(ADVERSE_PER_VOTE_MAX + 4)
    ]
    world.distribute_records(*again)
    telling.request_votes(institute.intent("plain/marked", inputs=telling.inputs, run="often"))
    # The vote request depends on another intent whose credential was revoked. The step reads nothing that was
    # materialized under that credential.
    other = institute.credential("automation/other", kind="automation", held_by="node/n1", delegations=1)
    world.distribute_records(other, institute.revoke(other.id))
    telling.request_votes(
        institute.intent("plain/beside"), institute.intent("plain/x", who="automation/other", run="x")
    )


def _add_invalidated_ancestor_vectors(telling: _VectorBuilder) -> None:
    """Add vectors for an input whose ancestor has since been invalidated.

    The invalidation is reported by a member that owns none of the data, by an owner, and many times over.
    """
    world = telling.world
    institute = world[INSTITUTE]
    south = world[SOUTH]
    board = world[BOARD]
    for run, observations in (
        ("below", ()),
        ("of-a-stranger", (board.observe(telling.made, "disputed", claim=ANCESTOR_FAILED),)),
        ("below-marked", (south.observe(telling.made, "disputed", claim=ANCESTOR_FAILED),)),
        (
            "below-often",
            tuple(
                institute.observe(telling.made, "disputed", claim=ANCESTOR_FAILED, weight=n)
                for n in range(ADVERSE_PER_VOTE_MAX + 4)
            ),
        ),
    ):
        world.distribute_records(*observations)
        telling.request_votes(institute.intent("plain/below", inputs=(telling.made,), run=run))
    if telling.edition >= Edition.FOURTH:
        _add_withdrawal_vectors(telling)
    # When its subject is not a materialization record, this report has the same effect as any other report.
    intent = institute.intent("plain/beside", run="intended")
    world.distribute_records(institute.observe(intent.id, "disputed", claim=ANCESTOR_FAILED))
    telling.request_votes(intent)


def _add_withdrawal_vectors(telling: _VectorBuilder) -> None:
    """Add vectors for an input that is out of date because a person withdrew consent.

    The input is reported by a nonowner's observation, by the writer's observation, and by the writer's failed
    verification.
    """
    world = telling.world
    north = telling.world[NORTH]
    made = north.record_materialization(
        telling.request_votes(north.intent("plain/listed", run="listed")).permit.record
    ).id
    body = Observation(salt=NO_SALT, claim=ANCESTOR_FAILED, parameters={"cause": OUT_OF_DATE})
    marks = [
        world[each].node.create_record("observation", body, START, subject=(made,), outcome="disputed")
        for each in (BOARD, NORTH)
    ]
    for number, observation in enumerate(
        (*marks, north.sign_verification(made, OUT_OF_DATE, outcome="failed"))
    ):
        world.distribute_records(observation)
        telling.request_votes(north.intent("plain/from_listed", inputs=(made,), run=f"withdrawn-{number}"))


def _add_unbound_input_vectors(telling: _VectorBuilder) -> None:
    """Add vectors for inputs without a content digest, read by their writer and by another member.

    The vectors cover each policy setting for such inputs: `unbound`, `bound`, and neither.
    """
    world = telling.world
    institute = telling.world[INSTITUTE]
    north = telling.world[NORTH]
    nothing = Content(digest=sha256(b""), size=0, media_type="", bound_by="nothing")
    for name in ("loose", "unsaid", "bound"):
        made = institute.record_materialization(
            obtain_permit(world, institute.intent(f"plain/{name}")), content=nothing
        )
        telling.request_votes(institute.intent("plain/next", inputs=(made.id,), run=name))
        telling.request_votes(north.intent("plain/next", inputs=(made.id,), run=name))


def _add_salted_digest_vector(telling: _VectorBuilder) -> None:
    """Add a vector for another member's input that has a salted digest.

    The digest binds the content, although no voter can compute it.
    """
    world = telling.world
    institute = telling.world[INSTITUTE]
    content = Content(digest=sha256(b"salted"), size=12, media_type="text/csv", rows=1, salted=True)
    made = institute.record_materialization(
        obtain_permit(world, institute.intent("plain/salted")), content=content
    )
    telling.request_votes(world[NORTH].intent("plain/of_salted", inputs=(made.id,), run="salted"))


def _add_multi_partition_start_vectors(telling: _VectorBuilder) -> None:
    """Add vectors for inputs whose start record spans several partitions and does or doesn't cover the input."""
    world = telling.world
    institute = telling.world[INSTITUTE]
    items = tuple(OutputPartition(generation=1, partition=day) for day in ("1", "2", "3"))
    for run, last in (("covered", "2"), ("beyond", "1")):
        group = PartitionGroup(asset=f"{INSTITUTE}/plain/{run}", items=items)
        permit = obtain_permit(world, institute.intent(groups=(group,), run=run))
        made = institute.record_materialization(permit, last=last, partition="2")
        telling.request_votes(institute.intent("plain/next", inputs=(made.id,), run=run))


def _add_column_class_vectors(telling: _VectorBuilder) -> None:
    """Add vectors for column classes that pass from a classified asset to unclassified downstream tables."""
    north = telling.world[NORTH]

    def build_output(name: str, *columns: str, **more: Any) -> PartitionGroup:
        return PartitionGroup(f"{NORTH}/{name}", (OutputPartition(generation=1),), columns, **more)

    def materialize(group: PartitionGroup, **changes: Any) -> tuple[bytes]:
        return (
            north.record_materialization(
                obtain_permit(telling.world, north.intent(groups=(group,), run="made")), **changes
            ).id,
        )

    def request_votes(run: str, *groups: PartitionGroup) -> None:
        telling.request_votes(north.intent(groups=groups, purpose="survival_study", run=run))

    source = materialize(build_output("classed", "AGE", "inst", "time", "Größe"))
    notes = (
        ColumnAnnotation("sex", sources=("inst",)),
        ColumnAnnotation("status", ("quasi_identifier", "plain")),
    )
    request_votes(
        "followed",
        build_output(
            "plain/declared", "age", "time", "sex", "status", "GRÖSSE", inputs=source, column_notes=notes
        ),
        build_output("plain/undeclared", inputs=source, column_notes=notes),
        build_output("plain/child", parents=(1,)),
        build_output("lowered", "age", "Inst", "time", inputs=source),
    )
    for name, column in (("within", "time"), ("beyond", "Inst")):
        intent = north.intent(f"plain/{name}", inputs=source, purpose="survival_study")
        content = Content(digest=sha256(b""), size=1, media_type="text/csv", columns=(column,))
        version = north.record_materialization(obtain_permit(telling.world, intent), content=content)
        request_votes(name, build_output("plain/reader", inputs=(version.id,)))
    if telling.edition >= Edition.FOURTH:
        content = Content(digest=sha256(b""), size=1, media_type="text/csv", columns=("inst_x", "time_x"))
        joined = materialize(build_output("plain/joined", inputs=source), content=content)
        request_votes("joined", build_output("plain/after-join", "inst_x:1", "time_x", "inst", inputs=joined))
        names = ("homeZIPCode2", "Born_x", "zip", "postzip_code")
        content = Content(digest=sha256(b""), size=1, media_type="text/csv", columns=names)
        read = materialize(build_output("plain/unnamed"), content=content)
        renamed = (ColumnAnnotation("z", sources=("zip code",)),)
        request_votes(
            "named",
            build_output("named/undeclared", inputs=read, column_notes=renamed),
            build_output("named/declared", *names, "z", column_notes=renamed),
            build_output("named/listed", "zip_code", "born"),
        )
        request_votes(
            "after-named",
            build_output("plain/after-named", inputs=materialize(build_output("named/listed", "zip_code"))),
        )
    stated = tuple(ColumnAnnotation(name, ("stated",)) for name in _WIDE_TABLE_COLUMNS)
    many = tuple(ColumnAnnotation("x", (f"class{n}",)) for n in range(STATE_ENTRIES_MAX + 1))
    groups = (
        build_output("wide", *_WIDE_TABLE_COLUMNS),
        build_output("plain/wide", column_notes=stated),
        build_output("plain/x", column_notes=many),
    )
    telling.request_votes(north.intent(groups=groups, run="wide"))
    release = north.transition(f"{NORTH}/plain/free")
    telling.world.distribute_records(release)
    request_votes("released", build_output("plain/free", "inst", "time", inputs=source))
    telling.world.distribute_records(north.revoke(release.id), only=[BOARD])
    request_votes("struck", build_output("plain/free", inputs=source))


def _add_cross_coalition_vectors(telling: _VectorBuilder) -> None:
    """Add vectors for inputs whose records exist only in another of the writer's coalitions."""
    north = telling.world[NORTH]
    quasi = (ClassifiedColumns("quasi_identifier", keys=compute_column_key("inst")),)
    small = (Obligation(code="min_group_rows", parameters={"column": "inst", "rows": 5}),)
    crossings = {
        "plain": build_crossing_input(NORTH),
        "classed": build_crossing_input(
            NORTH, data_classes=("health",), column_classes=quasi, restrictions=small
        ),
        "named": build_crossing_input("outside.example", asset=f"{NORTH}/classed"),
        "foreign": build_crossing_input(SOUTH, asset=f"{SOUTH}/classed"),
        "owned": build_crossing_input(SOUTH, "outside.example", marked=True),
        "higher": build_crossing_input(NORTH, "outside.example", tier=1, weight=900_000),
        "preview": build_crossing_input(NORTH, realm="preview/pr-1"),
    }
    for run, variant in crossings.items():
        group = PartitionGroup(
            f"{NORTH}/plain/crossed", (OutputPartition(generation=1),), ("inst", "time"), crossings=(variant,)
        )
        telling.request_votes(north.intent(groups=(group,), purpose="survival_study", run=run))


def _add_extract_vectors(telling: _VectorBuilder) -> None:
    """Add vectors for an extract of a partner's asset, and for tables that are derived from an extract."""
    north = telling.world[NORTH]
    name = build_extract_id(NORTH, f"{SOUTH}/classed")
    extract = PartitionGroup(name, (OutputPartition(generation=1),), ("inst", "time"))
    child = PartitionGroup(f"{NORTH}/plain/child", (OutputPartition(generation=1),), parents=(0,))
    telling.request_votes(north.intent(groups=(extract, child), purpose="survival_study", run="extract"))
    made = north.record_materialization(
        obtain_permit(telling.world, north.intent(groups=(extract,), run="promoted"))
    )
    telling.request_votes(north.intent("plain/of_extract", inputs=(made.id,), run="of-extract"))


def _add_class_obligation_vectors(telling: _VectorBuilder) -> None:
    """Add vectors for an obligation that applies to a whole class of columns."""
    telling.request_votes(telling.world[NORTH].intent("replaced", columns=("age", "inst", "time")))
    if telling.edition >= Edition.FIFTH:
        north = telling.world[NORTH]
        notes = (ColumnAnnotation("site", copy_of=("INST",)), ColumnAnnotation("t", copy_of=("time",)))
        group = PartitionGroup(
            f"{NORTH}/replaced", (OutputPartition(1),), ("inst", "site", "t"), column_notes=notes
        )
        telling.request_votes(north.intent(groups=(group,), run="copied"))


def _add_export_vectors(telling: _VectorBuilder) -> None:
    """Add vectors for the column allowlists of exports, and for the settings that override inherited classes."""
    north = telling.world[NORTH]
    content = Content(digest=sha256(b""), size=1, media_type="text/csv", columns=("ward", "work_email"))
    source = north.record_materialization(
        obtain_permit(telling.world, north.intent("plain/people", run="people")), content=content
    )
    notes = (
        ColumnAnnotation("contact", sources=("email",), copy_of=("email",)),
        *(ColumnAnnotation(name, sources=("work_email",)) for name in ("login", "mean_age")),
    )

    def build_export_output(name: str, *columns: str, listed: bool = True) -> PartitionGroup:
        asset = f"{NORTH}/exports/{name}"
        return PartitionGroup(
            asset, (OutputPartition(1),), columns, (source.id,), column_notes=notes, listed=listed
        )

    lists = (
        build_export_output(name, *_ALLOWED_COLUMNS, "notes") for name in ("listed", "decided", "by_class")
    )
    telling.request_votes(
        north.intent(
            groups=(build_export_output("unlisted"), *lists, build_export_output("any", listed=False)),
            run="exports",
        )
    )
    telling.request_votes(north.intent(groups=(build_export_output("listed", listed=False),), run="evading"))
    for name, column in (("within", "WARD"), ("beyond", "notes")):
        permit = obtain_permit(
            telling.world, north.intent(groups=(build_export_output("listed", "ward"),), run=name)
        )
        version = north.record_materialization(
            permit, content=msgspec.structs.replace(content, columns=(column,))
        )
        telling.request_votes(north.intent("plain/of_export", inputs=(version.id,), run=f"of-{name}"))


def _add_code_review_vectors(telling: _VectorBuilder) -> None:
    """Add vectors for code authors and reviewers.

    The vectors cover a person, an agent, the person who delegated to the agent, CI, and evidence that measured
    different code.
    """
    world = telling.world
    north = world[NORTH]
    both = {"actions": ("approve", "materialize")}
    world.distribute_records(
        north.credential("person/author", **both),
        north.credential("person/reviewer", **both),
        north.credential("agent/coder", kind="agent", under="person/author", delegations=0, **both),
        north.credential("automation/ci", kind="automation", classes=("agent",), **both),
    )
    claims_by_asset = {
        "coded-by-nobody": (),
        "coded-by-a-person": (("person/author", AUTHORED),),
        "coded-by-both": (("person/author", AUTHORED), ("agent/coder", AUTHORED)),
        "coded-and-reviewed": (("agent/coder", AUTHORED), ("person/reviewer", REVIEWED)),
        "coded-for-the-reviewer": (("agent/coder", AUTHORED), ("person/author", REVIEWED)),
        "coded-and-merged": (("automation/ci", REVIEWED),),
        "merged": (("automation/ci", REVIEWED),),
    }
    groups = []
    for name, claims in claims_by_asset.items():
        source = sha256(name.encode())
        groups.append(
            PartitionGroup(f"{NORTH}/plain/{name}", (OutputPartition(generation=1),), source=source)
        )
        north.holdings.admit([north.sign_code_statement(who, claim, source) for who, claim in claims])
    telling.request_votes(north.intent(groups=tuple(groups), run="reviews"))
    measured = north.intent(groups=(groups[3], groups[6]), run="reviews-measured")
    context = msgspec.structs.replace(CONTEXT, sources=(groups[3].source,))
    telling.request_votes(measured, north.evidence(measured, context))


def _add_voucher_vectors(telling: _VectorBuilder) -> None:
    """Add vectors for data from a recognized regional coalition.

    The data is used without a voucher, with a voucher, with an altered statement, by a downstream step, and after the
    region has a newer epoch.
    """
    world = telling.world
    region = telling.region
    replace = msgspec.structs.replace
    border = CarrierMember(region, world, NORTH)
    border.consent_to_transfer(_REGION[0])
    crossed, voucher_subject = border.build_crossing(materialize_released_asset(region, _REGION[0]))
    telling.request_votes(border.intent(crossed, run="unvouched"))
    (voucher,) = border.run_carrier_round(voucher_subject)
    lowered = replace(crossed, state=replace(crossed.state, restrictions=()))
    foreign = replace(crossed.vouched, state=replace(crossed.vouched.state, data_classes=("foreign",)))
    for run, statement in (("altered", lowered), ("untranslated", replace(crossed, vouched=foreign))):
        telling.request_votes(border.intent(statement, run=run))
    made = world[NORTH].record_materialization(
        telling.request_votes(border.intent(crossed, run="vouched")).permit.record
    )
    copy_execution_records(world, NORTH, INSTITUTE)
    institute = world[INSTITUTE]
    telling.request_votes(institute.intent("shared/pooled", inputs=[made.id], run="pooled"))
    telling.request_votes(institute.intent("shared/of-nothing", run="of-nothing"))
    newer = RecognizedEpoch(NO_SALT, build_next_epoch(region, START - 10).to_bytes())
    brought = world[BOARD].node.create_record("recognised_epoch", newer, START, subject=(region.genesis.id,))
    for name in world.members.keys() - {INSTITUTE}:
        world[name].holdings.admit([brought])
    telling.request_votes(institute.intent("shared/pooled", inputs=[made.id], run="struck"), voucher)


def _add_superseded_epoch_vector(telling: _VectorBuilder) -> None:
    """Add a vector for an input whose permit was issued too long after the next epoch began.

    The time limit depends on the edition.
    """
    world = telling.world
    late_s = EDITION_LIMITS[telling.edition].late_s
    institute = telling.world[INSTITUTE]
    late = institute.record_materialization(obtain_permit(world, institute.intent("plain/late")))
    for member in world.members.values():
        member.holdings.adopt_epoch(build_next_epoch(world, START - late_s - 1))
    telling.request_votes(institute.intent("plain/superseded", inputs=(late.id,)))


def _merge_record_sets(world: MemoryCoalition) -> RecordSet:
    """Copy every member's records to the board member, and return the board member's record set."""
    record_set = world[BOARD].holdings
    for name in world.members:
        copy_execution_records(world, name, BOARD)
    return record_set
