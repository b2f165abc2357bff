"""The coalition that the benchmarks use: n members, twenty policy rules, and chains of five credentials.

Every process builds the same coalition from the same names, so the processes only need to exchange addresses.
"""

from __future__ import annotations

import time
from typing import Final

from comity.attestation.authority.authoring import NO_SALT
from comity.protocol.bodies.execution import (
    CodeReference,
    Intent,
    OutputPartition,
    PartitionGroup,
    RunReference,
)
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.identifiers import sha256
from memory_coalition import START as WORLD_START
from memory_coalition import MemoryCoalition, build_policy_body, build_taxonomy_body

YEAR: Final = 365 * 24 * 3600
CHAIN_LENGTH: Final = 5
COLUMNS: Final = ("inst", "time", "status", "age", "sex", "ph_ecog", "meal_cal", "age_decade")

_RULE = """
@id("rule-{n}") @mode("{mode}") @reason("rule_{n}") {extra}
forbid(principal, action == Action::"materialize", resource)
when {{ {condition} }};
"""

CONDITIONS = (
    'context.tier > {n} && context.purpose == "none"',
    'principal.kind == "agent" && context.items > {n}00',
    'resource.realm != "production" && context.weight < {n}000',
    'context.input_owners.contains("nobody-{n}.example")',
)


def build_cedar_rules() -> str:
    """Return twenty Cedar rules: two `permit` rules, and eighteen that either never match or restrict columns."""
    text = [
        '@id("base") permit(principal, action == Action::"materialize", resource);',
        '@id("base-columns") permit(principal, action == Action::"include", resource);',
        (
            '@id("quasi") @mode("restrict") @reason("quasi_identifier")\n'
            'forbid(principal, action == Action::"include", resource)\n'
            'when { resource.column_class == "quasi_identifier" };'
        ),
        (
            '@id("unneeded") @mode("restrict") @reason("column_not_needed")\n'
            'forbid(principal, action == Action::"include", resource) unless { resource.named };'
        ),
    ]
    for number in range(16):
        condition = CONDITIONS[number % len(CONDITIONS)].replace("{n}", str(number % 4 + 1))
        text.append(
            _RULE.format(
                n=number,
                mode="refuse" if number % 2 else "defer",
                extra="" if number % 2 else '@needs("approval(class=data-steward)")',
                condition=condition,
            )
        )
    return "\n".join(text)


def generate_member_names(members: int) -> tuple[str, ...]:
    return tuple(f"member-{index:02}.example" for index in range(members))


def build_bench_coalition(members: int) -> MemoryCoalition:
    policy = build_policy_body(build_cedar_rules())
    return MemoryCoalition(generate_member_names(members), policy=policy, taxonomy=build_taxonomy_body())


def issue_credential_chains(
    world: MemoryCoalition, member: str, count: int
) -> tuple[list[bytes], list[SignedRecord]]:
    """Issue `count` independent chains of five credentials for a member. Return the leaf IDs and all records.

    The last credential of each chain is held by the member's node.
    """
    organization = world[member]
    since = WORLD_START - 2 * YEAR
    leaves: list[bytes] = []
    records: list[SignedRecord] = []
    for number in range(count):
        parent: str | None = None
        for depth in range(CHAIN_LENGTH):
            is_leaf = depth == CHAIN_LENGTH - 1
            subject = f"automation/{number}" if is_leaf else f"operator/{number}-{depth}"
            record = organization.credential(
                subject,
                kind="automation" if is_leaf else "person",
                delegator=parent,
                holder_key="node/n1" if is_leaf else None,
                delegations=CHAIN_LENGTH - depth,
                not_before=since,
            )
            records.append(record)
            parent = subject
        leaves.append(records[-1].id)
    return leaves, records


def build_bench_intent(
    world: MemoryCoalition, member: str, leaf: bytes, number: int, label: str
) -> SignedRecord:
    """Build and sign a unique intent, with its own asset, run, code digest, and credential."""
    organization = world[member]
    now = int(time.time())
    body = Intent(
        salt=NO_SALT,
        requester=f"spiffe://{member}/automation/{number}",
        credential=leaf,
        purpose="survival_study",
        code=CodeReference(digest=sha256(f"code {label} {number}".encode())),
        run=RunReference("bench", f"{label}-{number}", "step", "job"),
        classes=(
            PartitionGroup(
                asset=f"{member}/plain/{label}-{number}",
                items=(OutputPartition(generation=1),),
                columns=COLUMNS,
                reversible=True,
            ),
        ),
        expires=now + 3600,
        attempts_max=1,
    )
    return organization.node.create_record("intent", body, now)
