"""Computes an intent's weight, a score of how well it is supported, for which a policy can set a minimum.

The weight is compared with `weight_min`, and rules can also read it. The requester's authority class provides the base
weight. More is added for attestation evidence, for passed checks from other members, and for a credential that succeeds
an earlier one.

Contributions a, b, ... are fractions, stored in parts per million, and combine as w = 1 - (1-a)(1-b)... (a noisy-or).
So that every node computes the same integer, the contributions are sorted, and the product is rounded down at each
step.

Spec: docs/spec/weighting.md.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from comity.attestation.authority.credentials import CredentialChain
from comity.protocol.bodies.execution import Observation, Verification
from comity.protocol.bodies.governance import Credential, Taxonomy
from comity.protocol.serialization.encoding import CanonicalStruct
from comity.protocol.serialization.identifiers import Code, Natural, ShortText
from comity.protocol.serialization.verified import AnyRecord

FULL_WEIGHT: Final = 1_000_000

CONTINUITY_WEIGHT: Final = 100_000
"""The weight for a credential that continues the same subject's earlier credential, if the vote request includes both.
"""
TIER_WEIGHTS: Final = (0, 100_000, 300_000, 500_000)
"""The weight for each trust tier. Measured software adds little, and a hardware root of trust adds more."""
OBSERVATION_WEIGHT_MAX: Final = 250_000
"""The most that one member's report can add, regardless of policy, so that corroboration requires several members."""


class WeightContribution(CanonicalStruct, frozen=True, order=True):
    """One contribution to an intent's weight (its support score), with its kind, source, and amount."""

    code: Code
    source: ShortText
    weight: Natural


def combine_weights(weights: list[int]) -> int:
    """Combine `weights`, in parts per million, as 1 - prod(1 - w).

    The weights are multiplied in ascending order, and the product is rounded down at each step.
    """
    doubt = FULL_WEIGHT
    for weight in sorted(weights):
        doubt = doubt * (FULL_WEIGHT - weight) // FULL_WEIGHT
    return FULL_WEIGHT - doubt


def compute_intent_weight(
    chain: CredentialChain,
    taxonomy: Taxonomy,
    tier: int,
    dependency_records: Mapping[bytes, AnyRecord],
    corroborating_records: Mapping[bytes, AnyRecord],
    subjects: frozenset[bytes],
    observation_weight: int,
) -> tuple[int, tuple[WeightContribution, ...]]:
    """Return an intent's weight, a score of how well it is supported, and the contributions to that score.

    Each of the following contributes:

    - The requester's authority class with the highest weight in the taxonomy.
    - The requester's earlier credential, if the current credential is its successor.
    - The step's tier.
    - Each other member that reported a passed check on the intent or on an input.

    Contributions a, b, ... are fractions, stored in parts per million, and combine as 1 - (1-a)(1-b)...

    Args:
        corroborating_records: the vote request's supporting records from other members. Their signing keys must be
            valid at the request's time.
        subjects: the record IDs of the intent and its inputs.
        observation_weight: the weight that the policy gives to one member's report of a passed check, in parts per
            million.
    """
    contributions: list[WeightContribution] = []
    class_weights = {entry.name: entry.weight for entry in taxonomy.classes}
    name = max(chain.classes, key=lambda c: (class_weights.get(c, 0), c))
    contributions.append(
        WeightContribution(code="authority_class", source=name, weight=class_weights.get(name, 0))
    )
    previous = chain.subject_credential.previous
    earlier = dependency_records.get(previous) if previous is not None else None
    if earlier is not None and isinstance(earlier.body, Credential) and earlier.body.subject == chain.subject:
        contributions.append(
            WeightContribution(code="continuity", source=chain.subject, weight=CONTINUITY_WEIGHT)
        )
    if tier:
        contributions.append(WeightContribution(code="tier", source=str(tier), weight=TIER_WEIGHTS[tier]))
    member_weight = min(observation_weight, OBSERVATION_WEIGHT_MAX)
    contributions.extend(
        WeightContribution(code="observation", source=member, weight=member_weight)
        for member in _find_corroborating_members(corroborating_records, subjects)
    )
    contributions.sort()
    return combine_weights([contribution.weight for contribution in contributions]), tuple(contributions)


def _find_corroborating_members(
    corroborating_records: Mapping[bytes, AnyRecord], subjects: frozenset[bytes]
) -> set[str]:
    """Return the members that reported a passed check on one of `subjects`, counting each member once.

    Any weight that a report specifies for itself is ignored, because authors don't decide how much their own reports
    are worth.
    """
    return {
        record.member
        for record in corroborating_records.values()
        if isinstance(record.body, Observation | Verification)
        and record.header.outcome == "passed"
        and not subjects.isdisjoint(record.header.subject)
    }
