"""Generates the conformance vectors: one coalition's vote requests of every kind, each with one voter's vote.

`scripts/conformance` writes the vectors into the package, and a test compares the packaged vectors with the output of
this module.
"""

from __future__ import annotations

from importlib import import_module
from pathlib import Path
from types import ModuleType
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
    build_taxonomy_body,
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
    AssetRule(f"*/plain/{name}", "plain", unbound=is_unbound, bound=not is_unbound)
    for name, is_unbound in (("loose", True), ("bound", False))
)
_WIDE_TABLE_COLUMNS = tuple(f"{number:x}" for number in range(1_030))
CLASSIFIED_ASSET_RULES = tuple(
    AssetRule(f"*/{name}", "plain", tuple(ColumnClass(column, column_class) for column in columns))
    for name, columns, column_class in (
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


def _import_topics(edition: Edition) -> list[ModuleType]:
    """Import the `edition7_*.py` modules, which each define `add_vectors` and optionally `extend_policy`."""
    paths = sorted(Path(__file__).parent.glob("edition7_*.py")) if edition >= Edition.SEVENTH else []
    return [import_module(path.stem) for path in paths]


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
        taxonomy = build_taxonomy_body()
        for topic in _import_topics(edition):
            if hasattr(topic, "extend_taxonomy"):
                taxonomy = topic.extend_taxonomy(taxonomy)
            if hasattr(topic, "extend_policy"):
                policy = topic.extend_policy(policy)
        self.memory_coalition = MemoryCoalition(
            policy=policy,
            taxonomy=taxonomy,
            edition=edition,
            publishers=(BOARD,) * (edition >= Edition.THIRD),
        )
        if edition >= Edition.THIRD:
            self.memory_coalition.distribute_records(sign_reference_values(self.memory_coalition[BOARD]))
        self.edition = edition
        self.votes: list[bytes] = []
        self.inputs: list[bytes] = []
        self.version_id = b""

    def request_votes(self, intent: SignedRecord, *offered: SignedRecord) -> Any:
        tracked = self.memory_coalition.decide(intent, offered)
        chosen = tracked.votes.get(BOARD) or next(iter(tracked.votes.values()))
        self.votes.append(chosen.id)
        self.memory_coalition[intent.header.member].record_set.admit(
            [v.record for v in tracked.votes.values()]
        )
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
        *(topic.add_vectors for topic in _import_topics(edition)),
        _add_superseded_epoch_vector,
    )
    for part in parts:
        part(builder)
    return export_bundle(builder.votes, _merge_record_sets(builder.memory_coalition))


def _add_basic_vectors(builder: _VectorBuilder) -> None:
    """Add vectors for a permitted step, a refused step, and an intent that contains both kinds of output."""
    north = builder.memory_coalition[NORTH]
    builder.request_votes(north.intent("plain/a"))
    builder.request_votes(north.intent("forbidden/a"))
    builder.request_votes(north.intent("plain/a", "forbidden/b", run="both"))
    builder.request_votes(north.intent(f"{SOUTH}/plain/a"))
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
        builder.request_votes(north.intent(groups=(group,), run=run))


def _add_dependent_output_vectors(builder: _VectorBuilder) -> None:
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
    builder.request_votes(builder.memory_coalition[NORTH].intent(groups=groups, run="parents"))
    builder.request_votes(builder.memory_coalition[NORTH].intent(groups=groups[:4], run="whole"))
    later = msgspec.structs.replace(groups[0], parents=(1,))
    builder.request_votes(builder.memory_coalition[NORTH].intent(groups=(later, groups[2]), run="too-early"))


def _add_lineage_vectors(builder: _VectorBuilder) -> None:
    """Add vectors for lineage, restrictions, owners, consent, and transitions."""
    coalition = builder.memory_coalition
    north = builder.memory_coalition[NORTH]
    south = builder.memory_coalition[SOUTH]
    institute = builder.memory_coalition[INSTITUTE]
    for name in (NORTH, SOUTH):
        builder.inputs.append(materialize_released_asset(coalition, name).id)
        copy_execution_records(coalition, name, INSTITUTE)
    restricted = north.intent(
        "released", inputs=(), columns=COLUMNS, purpose="survival_study", run="restricted"
    )
    builder.request_votes(restricted)
    builder.request_votes(
        north.intent("released", columns=("inst", "age"), purpose="survival_study", run="nothing-left")
    )
    builder.request_votes(institute.intent("plain/live", inputs=builder.inputs))
    coalition.distribute_records(south.owner_policy(1, released=("standing", START + YEAR)))
    builder.request_votes(institute.intent("plain/standing", inputs=builder.inputs))
    coalition.distribute_records(
        south.owner_policy(
            2,
            released=("standing", START + YEAR),
            rules='@id("ok") permit(principal, action, resource);\n'
            '@id("agents") @mode("refuse") @reason("owner_admits_no_agents")\n'
            'forbid(principal, action == Action::"materialize", resource) when { principal.kind == "agent" };',
        )
    )
    materialization = institute.record_materialization(
        obtain_permit(coalition, institute.intent("plain/made", inputs=builder.inputs))
    )
    coalition.distribute_records(
        north.transition(f"{INSTITUTE}/plain/after"), south.transition(f"{INSTITUTE}/plain/after")
    )
    builder.request_votes(institute.intent("plain/after", inputs=(materialization.id,)))
    builder.request_votes(institute.intent("plain/unknown", inputs=(sha256(b"no such actuation"),)))
    builder.version_id = materialization.id


def _add_tier_vectors(builder: _VectorBuilder) -> None:
    """Add vectors for trust tiers and trust downgrades."""
    coalition = builder.memory_coalition
    institute = builder.memory_coalition[INSTITUTE]
    guarded_intent = institute.intent("guarded")
    builder.request_votes(guarded_intent)
    attested_intent = institute.intent("guarded", run="attested")
    high = institute.record_materialization(
        builder.request_votes(attested_intent, institute.evidence(attested_intent)).permit.record
    )
    builder.request_votes(institute.intent("plain/low", inputs=(high.id,)))
    coalition.distribute_records(institute.transition(f"{INSTITUTE}/plain/down", "trust", tier_to=0))
    builder.request_votes(institute.intent("plain/down", inputs=(high.id,)))
    spliced_intent = institute.intent("guarded", run="spliced")
    builder.request_votes(spliced_intent, institute.evidence(attested_intent))


def _add_approval_vectors(builder: _VectorBuilder) -> None:
    """Add vectors for a missing, a valid, and an expired approval."""
    coalition = builder.memory_coalition
    south = builder.memory_coalition[SOUTH]
    institute = builder.memory_coalition[INSTITUTE]
    south.credential(
        "operator/dpo",
        classes=("data-protection-officer",),
        actions=("approve",),
        assets=(f"{INSTITUTE}/**",),
    )
    coalition.distribute_records(south.credentials["operator/dpo"][1])
    pooled = institute.intent("pooled")
    builder.request_votes(pooled)
    approved = institute.intent("pooled", run="approved")
    institute.record_set.admit([south.approve("operator/dpo", approved)])
    builder.request_votes(approved)
    stale_intent = institute.intent("pooled", run="stale")
    institute.record_set.admit([south.approve("operator/dpo", stale_intent, not_after=START - 1)])
    builder.request_votes(stale_intent)


def _add_delegation_vectors(builder: _VectorBuilder) -> None:
    """Add vectors for delegated credentials, tickets, credential scope, and expiry."""
    coalition = builder.memory_coalition
    institute = builder.memory_coalition[INSTITUTE]
    institute.credential("operator/lead", delegations=2)
    institute.credential(
        "agent/fitter",
        kind="agent",
        delegator="operator/lead",
        assets=(f"{INSTITUTE}/plain/**",),
        delegations=0,
    )
    institute.credential("agent/wide", kind="agent", delegator="operator/lead", delegations=2)
    institute.credential("automation/old", kind="automation", holder_key="node/n1", not_after=START)
    institute.credential(
        "automation/preview", kind="automation", holder_key="node/n1", realms=("preview/feature",)
    )
    coalition.distribute_records(*(record for _, record in institute.credentials.values()))
    builder.request_votes(
        institute.intent("plain/fit", who="agent/fitter"), institute.ticket("agent/fitter", ["plain/fit"])
    )
    builder.request_votes(institute.intent("plain/fit", who="agent/fitter", run="run-2"))
    builder.request_votes(
        institute.intent("plain/fit", who="agent/fitter", run="run-3"),
        institute.ticket("agent/fitter", ["plain/other"], run="run-3"),
    )
    builder.request_votes(
        institute.intent("guarded", who="agent/fitter", run="run-4"),
        institute.ticket("agent/fitter", ["guarded"], run="run-4"),
    )
    builder.request_votes(
        institute.intent("plain/fit", who="agent/wide", run="run-5"),
        institute.ticket("agent/wide", ["plain/fit"], run="run-5"),
    )
    builder.request_votes(
        institute.intent("plain/agent", who="agent/fitter", run="run-6", inputs=builder.inputs),
        institute.ticket("agent/fitter", ["plain/**"], run="run-6"),
    )
    single_use_ticket = institute.ticket("agent/fitter", ["plain/**"], run="")
    for run, asset in (("run-7", "plain/one"), ("run-7", "plain/two"), ("run-8", "plain/one")):
        builder.request_votes(
            institute.intent(asset, who="agent/fitter", run=run, ticket=single_use_ticket), single_use_ticket
        )
    builder.request_votes(institute.intent("plain/one", who="agent/fitter", run="run-9"), single_use_ticket)
    builder.request_votes(institute.intent("plain/old", who="automation/old"))
    preview = builder.request_votes(
        institute.intent("plain/p", who="automation/preview", realm="preview/feature")
    )
    trial = institute.record_materialization(preview.permit.record)
    builder.request_votes(institute.intent("plain/q", inputs=(trial.id,)))


def _add_data_check_vectors(builder: _VectorBuilder) -> None:
    """Add vectors for a rule that requires a passed data check on its inputs.

    The vectors vary who reported the check, on which version, and how often.
    """
    coalition = builder.memory_coalition
    institute, north, south, board = (coalition[name] for name in (INSTITUTE, NORTH, SOUTH, BOARD))
    days = [
        PartitionGroup(
            asset=f"{INSTITUTE}/plain/counted", items=(OutputPartition(generation=1, partition=day),)
        )
        for day in ("monday", "tuesday")
    ]
    first, second = (
        institute.record_materialization(
            obtain_permit(coalition, institute.intent(groups=(day,), run="count"))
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
        institute.record_set.admit(observations)
        builder.request_votes(institute.intent("plain/demanding", inputs=(first, second), run=run))


def _add_agent_check_vectors(builder: _VectorBuilder) -> None:
    """Add vectors for data checks reported by an agent, before and after the agent's credential is revoked."""
    coalition = builder.memory_coalition
    institute = builder.memory_coalition[INSTITUTE]
    credential = institute.credential("agent/checker", kind="agent", actions=("observe",))
    institute_node = institute.node
    versions = list[bytes]()
    for kind in ("observation", "verification"):
        counted = PartitionGroup(
            asset=f"{INSTITUTE}/plain/counted", items=(OutputPartition(generation=1, partition=f"by-{kind}"),)
        )
        version_id = institute.record_materialization(
            obtain_permit(coalition, institute.intent(groups=(counted,), run=kind))
        ).id
        institute.node = institute.credentials["agent/checker"][0]
        report = (
            institute.sign_check_result(version_id, "row_count")
            if kind == "observation"
            else institute.sign_verification(version_id, "row_count")
        )
        institute.node = institute_node
        institute.record_set.admit([credential, report])
        versions.append(version_id)
        builder.request_votes(
            institute.intent("plain/demanding", inputs=(version_id,), run=f"by-an-agent-{kind}")
        )
    coalition.distribute_records(institute.revoke(credential.id))
    for number, version_id in enumerate(versions):
        builder.request_votes(
            institute.intent("plain/demanding", inputs=(version_id,), run=f"fallen-{number}")
        )


def _add_adverse_record_vectors(builder: _VectorBuilder) -> None:
    """Add vectors for mixed input partitions, corroborated inputs, and failure reports or revocations."""
    coalition = builder.memory_coalition
    north = builder.memory_coalition[NORTH]
    institute = builder.memory_coalition[INSTITUTE]
    own_version = institute.record_materialization(obtain_permit(coalition, institute.intent("plain/own")))
    mixed_group = PartitionGroup(
        asset=f"{INSTITUTE}/plain/mixed",
        items=(
            OutputPartition(generation=1, partition="a", inputs=(own_version.id,)),
            OutputPartition(generation=1, partition="b", inputs=(builder.version_id,)),
        ),
    )
    builder.request_votes(institute.intent(groups=(mixed_group,)))
    corroborated_intent = institute.intent("plain/corroborated", inputs=(own_version.id,))
    institute.record_set.admit([north.observe(own_version.id, "passed", weight=200_000)])
    builder.request_votes(corroborated_intent)
    coalition.distribute_records(institute.observe(own_version.id, "failed"))
    builder.request_votes(institute.intent("plain/failed", inputs=(own_version.id,)))
    institute.credential("automation/lost", kind="automation", holder_key="node/n1")
    lost = institute.credentials["automation/lost"][1]
    coalition.distribute_records(lost, institute.revoke(lost.id))
    builder.request_votes(institute.intent("plain/lost", who="automation/lost"))


def _add_contradiction_vectors(builder: _VectorBuilder) -> None:
    """Add vectors for members that sign contradictory records.

    The cases are a version slot that was materialized twice, where the voter has either the other materialization
    record or only the proof of misbehavior, and a vote request that conflicts with another request, which gets a second
    vote.
    """
    coalition = builder.memory_coalition
    institute = builder.memory_coalition[INSTITUTE]
    materializations = [
        institute.record_materialization(obtain_permit(coalition, institute.intent("plain/slot", run=run)))
        for run in ("1", "2")
    ]
    first_record, second_record = (institute.record_set.get(record.id) for record in materializations)
    builder.request_votes(
        institute.intent("plain/both", inputs=(materializations[0].id, materializations[1].id))
    )
    coalition.distribute_records(_sign_misbehavior_proof(coalition, first_record, second_record))
    builder.request_votes(institute.intent("plain/proved", inputs=(materializations[1].id,)))
    tracked = coalition.decide(institute.intent("plain/asked", run="asked"))
    body = msgspec.structs.replace(tracked.ask.body, salt=NO_SALT, relied=())
    second = institute.node.create_record("ask", body, START, subject=(tracked.intent.id,))
    board = coalition[BOARD]
    board.record_set.admit([second])
    coalition.distribute_records(
        _sign_misbehavior_proof(coalition, tracked.ask, board.record_set.get(second.id)), recipients=[BOARD]
    )
    board.voter = type(board.voter)(board.node, board.record_set, START - 3600)
    (vote,) = [
        effect.vote
        for effect in board.voter.handle(START, VoteRequestArrived(tracked.ask.record, tracked.attached))
        if isinstance(effect, SendVote)
    ]
    board.record_set.admit([vote])
    builder.votes.append(vote.id)


def _sign_misbehavior_proof(coalition: MemoryCoalition, first_record: Any, other: Any) -> SignedRecord:
    body = build_misbehavior_proof(first_record, other)
    assert body is not None
    return coalition[NORTH].node.create_record(
        "misbehaviour", body, START, subject=(first_record.id, other.id)
    )


def _add_owner_rule_vectors(builder: _VectorBuilder) -> None:
    """Add vectors for owner policies.

    In the first case, an owner imposes more obligations than a record can contain. In the second, only one voter has an
    owner's latest consent, which expires soon.
    """
    coalition = builder.memory_coalition
    south = builder.memory_coalition[SOUTH]
    institute = builder.memory_coalition[INSTITUTE]
    rules = '@id("ok") permit(principal, action, resource);\n'
    for rows in range(2, 3 + STATE_ENTRIES_MAX):
        rules += (
            f'@id("r{rows}") @mode("restrict") @reason("small_group") @obliges("min_group_rows(rows={rows})")\n'
            'forbid(principal, action == Action::"materialize", resource);\n'
        )
    standing_release = ("standing", START + YEAR)
    coalition.distribute_records(south.owner_policy(3, released=standing_release, rules=rules))
    builder.request_votes(institute.intent("released", columns=COLUMNS, inputs=builder.inputs, run="obliged"))
    coalition.distribute_records(south.owner_policy(4, released=standing_release))
    coalition.distribute_records(south.owner_policy(5, released=("standing", START + 90)), recipients=[BOARD])
    builder.request_votes(institute.intent("plain/short", inputs=builder.inputs, run="short"))


def _add_revoked_credential_vectors(builder: _VectorBuilder) -> None:
    """Add vectors for inputs that were materialized under a credential that has since been revoked.

    The vectors cover both the rule of an owner who defers steps with tainted inputs and the checks that every voter
    applies.
    """
    coalition = builder.memory_coalition
    south = builder.memory_coalition[SOUTH]
    institute = builder.memory_coalition[INSTITUTE]
    rules = (
        '@id("ok") permit(principal, action, resource);\n'
        '@id("wary") @mode("defer") @reason("input_marked_unseen") @needs("approval(class=data-steward)")\n'
        'forbid(principal, action == Action::"materialize", resource) when { context.input_marked };'
    )
    coalition.distribute_records(south.owner_policy(6, released=("standing", START + YEAR), rules=rules))
    builder.request_votes(institute.intent("plain/unmarked", inputs=builder.inputs, run="unmarked"))
    coalition.distribute_records(south.revoke(south.credentials["automation/main"][1].id))
    builder.request_votes(institute.intent("plain/marked", inputs=builder.inputs, run="marked"))
    builder.request_votes(institute.intent("plain/marked", inputs=builder.inputs[:1], run="half"))
    # A vote reports the problem once, even if more records repeat it than a vote has room for.
    suspensions = [
        south.suspend(south.credentials["automation/main"][1].id, START + YEAR + n)
        for n in range(ADVERSE_PER_VOTE_MAX + 4)
    ]
    coalition.distribute_records(*suspensions)
    builder.request_votes(institute.intent("plain/marked", inputs=builder.inputs, run="often"))
    # The vote request depends on another intent whose credential was revoked. The step reads nothing that was
    # materialized under that credential.
    other = institute.credential("automation/other", kind="automation", holder_key="node/n1", delegations=1)
    coalition.distribute_records(other, institute.revoke(other.id))
    builder.request_votes(
        institute.intent("plain/beside"), institute.intent("plain/x", who="automation/other", run="x")
    )


def _add_invalidated_ancestor_vectors(builder: _VectorBuilder) -> None:
    """Add vectors for an input whose ancestor has since been invalidated.

    The invalidation is reported by a member that owns none of the data, by an owner, and many times over.
    """
    coalition = builder.memory_coalition
    institute = coalition[INSTITUTE]
    south = coalition[SOUTH]
    board = coalition[BOARD]
    for run, observations in (
        ("below", ()),
        ("of-a-stranger", (board.observe(builder.version_id, "disputed", claim=ANCESTOR_FAILED),)),
        ("below-marked", (south.observe(builder.version_id, "disputed", claim=ANCESTOR_FAILED),)),
        (
            "below-often",
            tuple(
                institute.observe(builder.version_id, "disputed", claim=ANCESTOR_FAILED, weight=n)
                for n in range(ADVERSE_PER_VOTE_MAX + 4)
            ),
        ),
    ):
        coalition.distribute_records(*observations)
        builder.request_votes(institute.intent("plain/below", inputs=(builder.version_id,), run=run))
    if builder.edition >= Edition.FOURTH:
        _add_withdrawal_vectors(builder)
    # When its subject is not a materialization record, this report has the same effect as any other report.
    intent = institute.intent("plain/beside", run="intended")
    coalition.distribute_records(institute.observe(intent.id, "disputed", claim=ANCESTOR_FAILED))
    builder.request_votes(intent)


def _add_withdrawal_vectors(builder: _VectorBuilder) -> None:
    """Add vectors for an input that is out of date because a person withdrew consent.

    The input is reported by a nonowner's observation, by the writer's observation, and by the writer's failed
    verification.
    """
    coalition = builder.memory_coalition
    north = builder.memory_coalition[NORTH]
    materialization = north.record_materialization(
        builder.request_votes(north.intent("plain/listed", run="listed")).permit.record
    ).id
    body = Observation(salt=NO_SALT, claim=ANCESTOR_FAILED, parameters={"cause": OUT_OF_DATE})
    marks = [
        coalition[member].node.create_record(
            "observation", body, START, subject=(materialization,), outcome="disputed"
        )
        for member in (BOARD, NORTH)
    ]
    for number, observation in enumerate(
        (*marks, north.sign_verification(materialization, OUT_OF_DATE, outcome="failed"))
    ):
        coalition.distribute_records(observation)
        builder.request_votes(
            north.intent("plain/from_listed", inputs=(materialization,), run=f"withdrawn-{number}")
        )


def _add_unbound_input_vectors(builder: _VectorBuilder) -> None:
    """Add vectors for inputs without a content digest, read by their writer and by another member.

    The vectors cover each policy setting for such inputs: `unbound`, `bound`, and neither.
    """
    coalition = builder.memory_coalition
    institute = builder.memory_coalition[INSTITUTE]
    north = builder.memory_coalition[NORTH]
    unbound_content = Content(digest=sha256(b""), size=0, media_type="", bound_by="nothing")
    for name in ("loose", "unsaid", "bound"):
        materialization = institute.record_materialization(
            obtain_permit(coalition, institute.intent(f"plain/{name}")), content=unbound_content
        )
        builder.request_votes(institute.intent("plain/next", inputs=(materialization.id,), run=name))
        builder.request_votes(north.intent("plain/next", inputs=(materialization.id,), run=name))


def _add_salted_digest_vector(builder: _VectorBuilder) -> None:
    """Add a vector for another member's input that has a salted digest.

    The digest binds the content, although no voter can compute it.
    """
    coalition = builder.memory_coalition
    institute = builder.memory_coalition[INSTITUTE]
    content = Content(digest=sha256(b"salted"), size=12, media_type="text/csv", rows=1, salted=True)
    materialization = institute.record_materialization(
        obtain_permit(coalition, institute.intent("plain/salted")), content=content
    )
    builder.request_votes(
        coalition[NORTH].intent("plain/of_salted", inputs=(materialization.id,), run="salted")
    )


def _add_multi_partition_start_vectors(builder: _VectorBuilder) -> None:
    """Add vectors for inputs whose start record spans several partitions and does or doesn't cover the input."""
    coalition = builder.memory_coalition
    institute = builder.memory_coalition[INSTITUTE]
    items = tuple(OutputPartition(generation=1, partition=day) for day in ("1", "2", "3"))
    for run, last in (("covered", "2"), ("beyond", "1")):
        group = PartitionGroup(asset=f"{INSTITUTE}/plain/{run}", items=items)
        permit = obtain_permit(coalition, institute.intent(groups=(group,), run=run))
        materialization = institute.record_materialization(permit, last=last, partition="2")
        builder.request_votes(institute.intent("plain/next", inputs=(materialization.id,), run=run))


def _add_column_class_vectors(builder: _VectorBuilder) -> None:
    """Add vectors for column classes that pass from a classified asset to unclassified downstream tables."""
    north = builder.memory_coalition[NORTH]

    def build_output(name: str, *columns: str, **more: Any) -> PartitionGroup:
        return PartitionGroup(f"{NORTH}/{name}", (OutputPartition(generation=1),), columns, **more)

    def materialize(group: PartitionGroup, **changes: Any) -> tuple[bytes]:
        return (
            north.record_materialization(
                obtain_permit(builder.memory_coalition, north.intent(groups=(group,), run="made")), **changes
            ).id,
        )

    def request_votes(run: str, *groups: PartitionGroup) -> None:
        builder.request_votes(north.intent(groups=groups, purpose="survival_study", run=run))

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
        version = north.record_materialization(
            obtain_permit(builder.memory_coalition, intent), content=content
        )
        request_votes(name, build_output("plain/reader", inputs=(version.id,)))
    if builder.edition >= Edition.FOURTH:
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
    stated_annotations = tuple(ColumnAnnotation(name, ("stated",)) for name in _WIDE_TABLE_COLUMNS)
    excess_annotations = tuple(ColumnAnnotation("x", (f"class{n}",)) for n in range(STATE_ENTRIES_MAX + 1))
    groups = (
        build_output("wide", *_WIDE_TABLE_COLUMNS),
        build_output("plain/wide", column_notes=stated_annotations),
        build_output("plain/x", column_notes=excess_annotations),
    )
    builder.request_votes(north.intent(groups=groups, run="wide"))
    release = north.transition(f"{NORTH}/plain/free")
    builder.memory_coalition.distribute_records(release)
    request_votes("released", build_output("plain/free", "inst", "time", inputs=source))
    builder.memory_coalition.distribute_records(north.revoke(release.id), recipients=[BOARD])
    request_votes("struck", build_output("plain/free", inputs=source))


def _add_cross_coalition_vectors(builder: _VectorBuilder) -> None:
    """Add vectors for inputs whose records exist only in another of the writer's coalitions."""
    north = builder.memory_coalition[NORTH]
    quasi_columns = (ClassifiedColumns("quasi_identifier", keys=compute_column_key("inst")),)
    min_group_obligations = (Obligation(code="min_group_rows", parameters={"column": "inst", "rows": 5}),)
    crossings = {
        "plain": build_crossing_input(NORTH),
        "classed": build_crossing_input(
            NORTH, data_classes=("health",), column_classes=quasi_columns, restrictions=min_group_obligations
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
        builder.request_votes(north.intent(groups=(group,), purpose="survival_study", run=run))


def _add_extract_vectors(builder: _VectorBuilder) -> None:
    """Add vectors for an extract of a partner's asset, and for tables that are derived from an extract."""
    north = builder.memory_coalition[NORTH]
    name = build_extract_id(NORTH, f"{SOUTH}/classed")
    extract = PartitionGroup(name, (OutputPartition(generation=1),), ("inst", "time"))
    child = PartitionGroup(f"{NORTH}/plain/child", (OutputPartition(generation=1),), parents=(0,))
    builder.request_votes(north.intent(groups=(extract, child), purpose="survival_study", run="extract"))
    materialization = north.record_materialization(
        obtain_permit(builder.memory_coalition, north.intent(groups=(extract,), run="promoted"))
    )
    builder.request_votes(north.intent("plain/of_extract", inputs=(materialization.id,), run="of-extract"))


def _add_class_obligation_vectors(builder: _VectorBuilder) -> None:
    """Add vectors for an obligation that applies to a whole class of columns."""
    builder.request_votes(builder.memory_coalition[NORTH].intent("replaced", columns=("age", "inst", "time")))
    if builder.edition >= Edition.FIFTH:
        north = builder.memory_coalition[NORTH]
        notes = (ColumnAnnotation("site", copy_of=("INST",)), ColumnAnnotation("t", copy_of=("time",)))
        group = PartitionGroup(
            f"{NORTH}/replaced", (OutputPartition(1),), ("inst", "site", "t"), column_notes=notes
        )
        builder.request_votes(north.intent(groups=(group,), run="copied"))


def _add_export_vectors(builder: _VectorBuilder) -> None:
    """Add vectors for the column allowlists of exports, and for the settings that override inherited classes."""
    north = builder.memory_coalition[NORTH]
    content = Content(digest=sha256(b""), size=1, media_type="text/csv", columns=("ward", "work_email"))
    source = north.record_materialization(
        obtain_permit(builder.memory_coalition, north.intent("plain/people", run="people")), content=content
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
    builder.request_votes(
        north.intent(
            groups=(build_export_output("unlisted"), *lists, build_export_output("any", listed=False)),
            run="exports",
        )
    )
    builder.request_votes(north.intent(groups=(build_export_output("listed", listed=False),), run="evading"))
    for name, column in (("within", "WARD"), ("beyond", "notes")):
        permit = obtain_permit(
            builder.memory_coalition, north.intent(groups=(build_export_output("listed", "ward"),), run=name)
        )
        version = north.record_materialization(
            permit, content=msgspec.structs.replace(content, columns=(column,))
        )
        builder.request_votes(north.intent("plain/of_export", inputs=(version.id,), run=f"of-{name}"))


def _add_code_review_vectors(builder: _VectorBuilder) -> None:
    """Add vectors for code authors and reviewers.

    The vectors cover a person, an agent, the person who delegated to the agent, CI, and evidence that measured
    different code.
    """
    coalition = builder.memory_coalition
    north = coalition[NORTH]
    both_actions = {"actions": ("approve", "materialize")}
    coalition.distribute_records(
        north.credential("person/author", **both_actions),
        north.credential("person/reviewer", **both_actions),
        north.credential(
            "agent/coder", kind="agent", delegator="person/author", delegations=0, **both_actions
        ),
        north.credential("automation/ci", kind="automation", classes=("agent",), **both_actions),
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
        north.record_set.admit([north.sign_code_statement(who, claim, source) for who, claim in claims])
    builder.request_votes(north.intent(groups=tuple(groups), run="reviews"))
    measured = north.intent(groups=(groups[3], groups[6]), run="reviews-measured")
    context = msgspec.structs.replace(CONTEXT, sources=(groups[3].source,))
    builder.request_votes(measured, north.evidence(measured, context))


def _add_voucher_vectors(builder: _VectorBuilder) -> None:
    """Add vectors for data from a recognized regional coalition.

    The data is used without a voucher, with a voucher, with an altered statement, by a downstream step, and after the
    region has a newer epoch.
    """
    coalition = builder.memory_coalition
    region = builder.region
    replace = msgspec.structs.replace
    carrier = CarrierMember(region, coalition, NORTH)
    carrier.consent_to_transfer(_REGION[0])
    crossed, voucher_subject = carrier.build_crossing(materialize_released_asset(region, _REGION[0]))
    builder.request_votes(carrier.intent(crossed, run="unvouched"))
    (voucher,) = carrier.run_carrier_round(voucher_subject)
    unrestricted_crossing = replace(crossed, state=replace(crossed.state, restrictions=()))
    foreign = replace(crossed.vouched, state=replace(crossed.vouched.state, data_classes=("foreign",)))
    for run, statement in (
        ("altered", unrestricted_crossing),
        ("untranslated", replace(crossed, vouched=foreign)),
    ):
        builder.request_votes(carrier.intent(statement, run=run))
    materialization = coalition[NORTH].record_materialization(
        builder.request_votes(carrier.intent(crossed, run="vouched")).permit.record
    )
    copy_execution_records(coalition, NORTH, INSTITUTE)
    institute = coalition[INSTITUTE]
    builder.request_votes(institute.intent("shared/pooled", inputs=[materialization.id], run="pooled"))
    builder.request_votes(institute.intent("shared/of-nothing", run="of-nothing"))
    newer = RecognizedEpoch(NO_SALT, build_next_epoch(region, START - 10).to_bytes())
    recognized_epoch = coalition[BOARD].node.create_record(
        "recognised_epoch", newer, START, subject=(region.genesis.id,)
    )
    for name in coalition.members.keys() - {INSTITUTE}:
        coalition[name].record_set.admit([recognized_epoch])
    builder.request_votes(
        institute.intent("shared/pooled", inputs=[materialization.id], run="struck"), voucher
    )


def _add_superseded_epoch_vector(builder: _VectorBuilder) -> None:
    """Add a vector for an input whose permit was issued too long after the next epoch began.

    The time limit depends on the edition.
    """
    coalition = builder.memory_coalition
    late_s = EDITION_LIMITS[builder.edition].late_s
    institute = builder.memory_coalition[INSTITUTE]
    late_version = institute.record_materialization(obtain_permit(coalition, institute.intent("plain/late")))
    for member in coalition.members.values():
        member.record_set.adopt_epoch(build_next_epoch(coalition, START - late_s - 1))
    builder.request_votes(institute.intent("plain/superseded", inputs=(late_version.id,)))


def _merge_record_sets(coalition: MemoryCoalition) -> RecordSet:
    """Copy every member's records to the board member, and return the board member's record set."""
    record_set = coalition[BOARD].record_set
    for name in coalition.members:
        copy_execution_records(coalition, name, BOARD)
    return record_set
