"""Adds the seventh edition's conformance vectors for whose approvals a rule sees."""

from __future__ import annotations

from typing import Any

import msgspec

from comity.protocol.bodies.governance import AssetRule, Policy
from lineage_scenarios import copy_execution_records, obtain_permit
from memory_coalition import INSTITUTE, NORTH, SOUTH

OFFICER = "data-protection-officer"
STEWARD = "data-steward"
RULES = "".join(
    f"""
@id("signed-{name}") @mode("defer") @reason("not_approved") @needs("approval(class={name})")
forbid(principal, action == Action::"materialize", resource in DataClass::"cosigned")
unless {{ context.approvals.contains("{name}") }};
"""
    for name in (OFFICER, STEWARD)
)


def extend_policy(policy: Policy) -> Policy:
    assets = (AssetRule("*/cosigned", "cosigned"), *policy.assets)
    return msgspec.structs.replace(policy, assets=assets, rules=policy.rules + RULES)


def add_vectors(builder: Any) -> None:
    """Add vectors for approvals by the requester's member, an agent, one person in two roles, and two people."""
    coalition = builder.memory_coalition
    for member in (NORTH, INSTITUTE):
        credential = coalition[member].credential(
            "automation/cosigned", kind="automation", holder_key="node/n1"
        )
        coalition.distribute_records(credential)
    source = coalition[NORTH].intent("plain/cosigned", who="automation/cosigned", run="cosigned")
    version = coalition[NORTH].record_materialization(obtain_permit(coalition, source))
    copy_execution_records(coalition, NORTH, INSTITUTE)
    scenarios = [
        (INSTITUTE, "person", 2),
        (SOUTH, "person", 2),
        (NORTH, "agent", 2),
        (NORTH, "person", 1),
        (NORTH, "person", 2),
    ]
    for index, (member, kind, count) in enumerate(scenarios):
        intent = coalition[INSTITUTE].intent(
            "cosigned", who="automation/cosigned", inputs=(version.id,), run=f"cosigned-{index}"
        )
        approvals = []
        for who in (f"cosigner/{index}-{number}" for number in range(count)):
            coalition.distribute_records(
                coalition[member].credential(
                    who, kind=kind, classes=(OFFICER, STEWARD), actions=("approve",), assets=("*/**",)
                )
            )
            approvals.append(coalition[member].approve(who, intent))
        builder.request_votes(intent, *approvals)
