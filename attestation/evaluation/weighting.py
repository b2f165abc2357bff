"""Computes an intent's weight, which `weight_min` and rules compare, in parts per million and with its contributions.

Independent supports combine as a noisy-or: w = 1 - (1-a)(1-b)..., floored at each step over a sorted list, so
that every peer reaches the same integer. An intent weighs what its authority class weighs; continuity of the
credential, attested context and what other members found good add to it.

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
"""For a credential that continues an earlier one of the same subject, relied on beside it."""
TIER_WEIGHTS: Final = (0, 100_000, 300_000, 500_000)
"""For the trust tier of the context: measured software adds little, a hardware root more."""
OBSERVATION_WEIGHT_MAX: Final = 250_000
"""The word of one member adds at most this, whatever policy says: corroboration needs several voices."""


class WeightContribution(CanonicalStruct, frozen=True, order=True):
    """One contribution to the weight of an intent: its kind, its source and its amount."""

    code: Code
    source: ShortText
    weight: Natural


def combine_weights(weights: list[int]) -> int:
    """1 - prod(1 - w) over the ascending list, floored at each step."""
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
    """The weight of an intent and its working.

    Supports combine as 1 - (1-a)(1-b)..., in parts per million. They are the heaviest authority class, an earlier
    credential of the subject that this one continues, the tier, and once each member with a passed check on a subject.

    Args:
        heard: the relied records that count as corroboration: by other members, under keys in force at t.
        subjects: the ids that can be corroborated: the intent and its inputs.
        observation_weight: the weight that signed policy gives to the word of one member, in parts per million.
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
    """The members that reported a passed check for one of the subjects. Each member counts once.

    A weight that such a record states for itself is not read: authors do not decide how much their word is worth.
    """
    return {
        record.member
        for record in corroborating_records.values()
        if isinstance(record.body, Observation | Verification)
        and record.header.outcome == "passed"
        and not subjects.isdisjoint(record.header.subject)
    }
