"""Sample and random policy requests and Cedar rules, for tests of the policy engine.

When run as a script, this module prints one digest of many outcomes, so that a test can check that separate processes
evaluate policies identically.
"""

from __future__ import annotations

import hashlib
import random
import sys
from dataclasses import replace
from typing import Any, Final

from comity.attestation.policy.engine import (
    CodeFacts,
    ColumnFacts,
    ContextFacts,
    PolicyFault,
    PolicyRequest,
    evaluate_rules,
)
from comity.attestation.policy.rules import compile_rules
from comity.protocol.bodies.outcome import Outcome
from comity.protocol.serialization.encoding import encode

BASE: Final = '@id("base") permit (principal, action, resource);\n'

REQUEST: Final = PolicyRequest(
    subject="spiffe://clinic.example/agent/7f3a",
    member="clinic.example",
    kind="agent",
    classes=("health/steward",),
    class_parents={"health/steward": "region-eu/care"},
    delegators=("spiffe://clinic.example/operator/1",),
    asset="clinic.example/released",
    writer="clinic.example",
    realm="production",
    data_classes=("health/released",),
    columns=(
        ColumnFacts("inst", "quasi_identifier"),
        ColumnFacts("time", "", named=True),
        ColumnFacts("age", "quasi_identifier"),
        ColumnFacts("note"),
        ColumnFacts("status", "", named=True),
    ),
    items=3,
    rows_by="inst",
    context=ContextFacts(purpose="survival", tier=1, fresh=False, weight=650_000, ticket=True),
)


def build_request_with_context(**facts: Any) -> PolicyRequest:
    return replace(REQUEST, context=replace(REQUEST.context, **facts))


def evaluate_request(rules: str, request: PolicyRequest = REQUEST) -> Outcome:
    """Compile Cedar rules and return their outcome for `request`. An evaluation fault fails the test."""
    result = evaluate_rules(compile_rules(rules), request)
    assert isinstance(result, Outcome), result
    return result


# Conditions that match some requests but not others. `_CONDITIONS` groups them by the action that they apply to.
_COMMON_CONDITIONS: Final = (
    "context.tier < 2",
    "context.weight < 600000 || context.fresh",
    'principal in AuthorityClass::"health"',
    'principal.kind == "agent" && principal.depth > 0',
    'resource in DataClass::"health"',
    'context.approvals.contains("health") && context.ticket',
    'context.input_owners.containsAny(["clinic.example", "other.example"])',
    "if context.solo then context.items > 2 else context.columns > 3",
    "context.input_purposes.isEmpty()",
    'context.external_effect || context.input_checks.contains("released:row_count")',
    "context.code_authors.containsAny(context.code_reviewers)",
    "true",
)
_CONDITIONS: Final = {
    "materialize": (
        *_COMMON_CONDITIONS,
        'resource.realm == "production"',
        'resource.name like "clinic.example/*"',
    ),
    "include": (
        *_COMMON_CONDITIONS,
        "!resource.named",
        'resource.column_class == "quasi_identifier"',
        'resource.asset.realm like "preview/*"',
        'resource.column_class == "" && resource.named',
    ),
}
FORBIDS: Final[tuple[str, ...]] = tuple(
    f'@mode("{mode}") @reason("r{number}") {more} '
    f'forbid (principal, action == Action::"{action}", resource) when {{ {condition} }};'
    for action, conditions in _CONDITIONS.items()
    for number, condition in enumerate(conditions)
    for mode, more in (
        ("refuse", ""),
        ("defer", f'@needs("approval(class=health/dpo);tier(at_least={number % 4})")'),
        ("restrict", f'@obliges("min_group_rows(rows={number + 1})")' if action == "materialize" else ""),
    )
)
PERMITS: Final[tuple[str, ...]] = tuple(
    f'permit (principal, action == Action::"{action}", resource) when {{ {condition} }};'
    for action, conditions in _CONDITIONS.items()
    for condition in conditions
)


def join_rules_with_ids(*rules: str) -> str:
    return "\n".join(f'@id("{number:03}") {rule}' for number, rule in enumerate(rules))


_NAMES: Final = ("health", "health/steward", "health/dpo", "research", "region-eu/care")
_MEMBERS: Final = ("clinic.example", "other.example", "third.example")


def _sample_names(source: random.Random, names: tuple[str, ...]) -> tuple[str, ...]:
    return tuple(source.sample(names, source.randrange(len(names))))


def generate_random_request(source: random.Random) -> PolicyRequest:
    """Generate a policy request with random facts. The same generator state always yields the same request."""

    def flip_coin() -> bool:
        return source.random() < 0.5

    people = tuple(f"spiffe://{member}/operator/1" for member in _MEMBERS)
    return PolicyRequest(
        subject=f"spiffe://{source.choice(_MEMBERS)}/agent/{source.randrange(3)}",
        member=source.choice(_MEMBERS),
        kind=source.choice(("person", "agent", "automation")),
        classes=_sample_names(source, _NAMES),
        class_parents={"research": "health", "health": "research"} if flip_coin() else {},
        delegators=_sample_names(source, people),
        asset=f"{source.choice(_MEMBERS)}/{source.choice(('released', 'pooled'))}",
        writer=source.choice(_MEMBERS),
        realm=source.choice(("production", "preview/x")),
        data_classes=_sample_names(source, _NAMES),
        columns=tuple(
            ColumnFacts(f"c{number}", source.choice(("", "quasi_identifier")), named=flip_coin())
            for number in range(source.randrange(6))
        ),
        items=source.randrange(1, 5),
        rows_by=source.choice(("", "inst")),
        context=ContextFacts(
            purpose=source.choice(("survival", "audit")),
            tier=source.randrange(4),
            fresh=flip_coin(),
            weight=source.randrange(1_000_001),
            ticket=flip_coin(),
            approvals=_sample_names(source, _NAMES),
            input_checks=_sample_names(source, ("released:row_count", "plain/a:no_gaps")),
            input_classes=_sample_names(source, _NAMES),
            input_marked=flip_coin(),
            input_owners=_sample_names(source, _MEMBERS),
            input_purposes=_sample_names(source, ("survival", "audit")),
            input_tier_min=source.randrange(4),
            input_weight_min=source.randrange(1_000_001),
            reversible=flip_coin(),
            external_effect=flip_coin(),
            solo=flip_coin(),
            code=CodeFacts(
                flip_coin(),
                _sample_names(source, people),
                _sample_names(source, people),
                _sample_names(source, _MEMBERS),
                _sample_names(source, _NAMES),
            ),
        ),
    )


def hash_random_outcomes() -> str:
    """Return one digest of the outcomes of many seeded random requests, evaluated under several policies."""
    source = random.Random(7)
    total = hashlib.sha256()
    bundles = [
        compile_rules(
            join_rules_with_ids(
                BASE.split(maxsplit=1)[1], *source.sample(FORBIDS, 12), *source.sample(PERMITS, 3)
            )
        )
        for _ in range(6)
    ]
    for number in range(240):
        result = evaluate_rules(bundles[number % len(bundles)], generate_random_request(source))
        assert not isinstance(result, PolicyFault), result
        total.update(encode(result))
    return total.hexdigest()


if __name__ == "__main__":
    sys.stdout.write(f"{hash_random_outcomes()}\n")
