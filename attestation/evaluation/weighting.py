"""Computes an intent's weight, a score of how well it is supported, for which a policy can set a minimum.

The weight is compared with `weight_min`, and rules can also read it. The requester's authority class provides the base
weight. More is added for attestation evidence, for passed checks from other members, and for a credential that succeeds
an earlier one. From edition 7, what the requester claims about itself adds nothing to a step that reads other members'
data.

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
CONTINUITY_AGE_S: Final = 30 * 86_400
"""From edition 7, how old the earlier credential must be, so that reissuing a new credential adds no weight."""
HARDWARE_TIER_MIN: Final = 2
"""The lowest trust tier that rests on more than the process's own report."""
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
    *,
    continued_since: int | None = None,
    ignores_own_claims: bool = False,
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
        continued_since: if set, the earlier credential counts only if it was already valid at this time.
        ignores_own_claims: whether to leave out what the requester's member can claim alone: a class that any member
            may issue, an earlier credential, and tier 1.
    """
    contributions: list[WeightContribution] = []
    # A class with `issuers` was either certified by another member, or entrusted to this member by the taxonomy.
    class_weights = {
        entry.name: entry.weight for entry in taxonomy.classes if entry.issuers or not ignores_own_claims
    }
    name = max(chain.classes, key=lambda c: (class_weights.get(c, 0), c))
    contributions.append(
        WeightContribution(code="authority_class", source=name, weight=class_weights.get(name, 0))
    )
    if not ignores_own_claims and _has_continuity(chain, dependency_records, continued_since):
        contributions.append(
            WeightContribution(code="continuity", source=chain.subject, weight=CONTINUITY_WEIGHT)
        )
    if tier >= (HARDWARE_TIER_MIN if ignores_own_claims else 1):
        contributions.append(WeightContribution(code="tier", source=str(tier), weight=TIER_WEIGHTS[tier]))
    member_weight = min(observation_weight, OBSERVATION_WEIGHT_MAX)
    contributions.extend(
        WeightContribution(code="observation", source=member, weight=member_weight)
        for member in _find_corroborating_members(corroborating_records, subjects)
    )
    contributions.sort()
    return combine_weights([contribution.weight for contribution in contributions]), tuple(contributions)


def _has_continuity(
    chain: CredentialChain, dependency_records: Mapping[bytes, AnyRecord], since: int | None
) -> bool:
    previous = chain.subject_credential.previous
    earlier = dependency_records.get(previous) if previous is not None else None
    if earlier is None or not isinstance(earlier.body, Credential) or earlier.body.subject != chain.subject:
        return False
    return since is None or earlier.body.not_before <= since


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
