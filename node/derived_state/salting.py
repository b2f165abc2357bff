"""Decides which outputs of a step get a salted digest, so that no member can confirm a guess about their content.

Spec: docs/spec/sealing.md section 5.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from comity.attestation.evaluation.claims import PermittedGroup, list_permitted_groups
from comity.attestation.policy.releases import is_class_within, requires_per_version_approval
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.sealing import (
    iter_permitted_inputs,
    list_outputs_to_seal,
    select_permitted_groups,
    should_seal_asset,
)
from comity.protocol.bodies.execution import Intent, Permit
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.decision_inputs.extracts import get_extract_source
from comity.protocol.pooling.records import ORCHESTRATOR
from comity.protocol.serialization.verified import VerifiedRecord

PermittedIntent = tuple[CoalitionCore, VerifiedRecord[Intent], VerifiedRecord[Permit]]
"""A step's intent and permit in one of the coalitions that govern it."""


def find_outputs_to_salt(step: Sequence[PermittedIntent]) -> set[str]:
    """Return the outputs of a step whose content digests should be salted, so that no one can guess the content.

    The salt is applied only if the asset's store supports it. These outputs are included:

    - Sealed outputs.
    - Outputs whose data class requires approval of each version before release, even if no member may currently receive
      them.
    - All outputs of pooled queries, because a few counts are easy to guess.
    """
    if any(intent.body.run.orchestrator == ORCHESTRATOR for _, intent, _ in step):
        return {output.group.asset for _, output in _iter_permitted_outputs(step)}
    sealed = _find_sealed_assets(step)
    return {
        output.group.asset
        for core, output in _iter_permitted_outputs(step)
        if output.group.asset in sealed
        or _is_sealed_extract(core, output)
        or _has_version_approval_class(core, output)
    }


def needs_salt(step: Sequence[PermittedIntent], asset: str) -> bool:
    """Check whether an output must have a salted digest because it is sealed or needs approval before release."""
    has_partners = not all(core.is_sole_member for core, _, _ in step)
    is_sealed = bool(_find_sealed_assets(step, asset))
    return any(
        is_sealed
        or _is_sealed_extract(core, output)
        or (has_partners and _needs_release_approval(core, output))
        for core, output in _iter_permitted_outputs(step, asset)
    )


def should_hide_discarded_digest(step: Sequence[PermittedIntent], asset: str) -> bool:
    """Check whether a salt is needed for the digest of data that a step writes and then discards, such as an extract.

    A salt is needed if the step's output or any of its inputs has a salted digest. Otherwise, someone could use the
    unsalted digest to confirm a guess about the content of that output or input.
    """
    if asset in find_outputs_to_salt(step):
        return True
    for core, intent, permit in step:
        outputs = list_permitted_groups(intent.body, permit.body.claims)
        if any(version.body.content.salted for _, version in iter_permitted_inputs(core, intent, outputs)):
            return True
    return False


def _iter_permitted_outputs(
    step: Sequence[PermittedIntent], asset: str | None = None
) -> Iterator[tuple[CoalitionCore, PermittedGroup]]:
    """Yield a step's permitted outputs in each coalition, as candidates for having their digests salted.

    Nothing is yielded if the step adopts existing data, because it then writes nothing.

    Nothing is yielded either unless one of the step's coalitions uses version 5 or later of the protocol, which salting
    requires. One such coalition is enough, because an asset version has the same digest in every coalition. The salt is
    meant to hide the content from partners, so this check ignores single-member coalitions unless the step has no
    others.
    """
    cores = [core for core, _, _ in step]
    deciding_cores = [core for core in cores if not core.is_sole_member] or cores
    if all(core.record_set.edition < Edition.FIFTH for core in deciding_cores):
        return
    for core, intent, permit in step:
        if not intent.body.run.is_adoption:
            yield from ((core, output) for output in select_permitted_groups(intent.body, permit.body, asset))


def _find_sealed_assets(step: Sequence[PermittedIntent], asset: str | None = None) -> set[str]:
    return {
        output.group.asset
        for core, intent, permit in step
        for output in list_outputs_to_seal(core, intent.body, permit.body, asset)
    }


def _is_sealed_extract(core: CoalitionCore, output: PermittedGroup) -> bool:
    asset = output.group.asset
    return bool(get_extract_source(asset)) and should_seal_asset(core, asset, output.claim.state)


def _has_version_approval_class(core: CoalitionCore, output: PermittedGroup) -> bool:
    releases = (release for bundle in core.policies for release in bundle.policy.releases)
    approval_classes = [release.data_class for release in releases if release.each_version]
    output_classes = output.claim.state.data_classes
    return any(is_class_within(inner, outer) for outer in approval_classes for inner in output_classes)


def _needs_release_approval(core: CoalitionCore, output: PermittedGroup) -> bool:
    policies = [bundle.policy for bundle in core.policies]
    releases = (release for policy in policies for release in policy.releases)
    recipients = {name for release in releases for name in release.recipients}
    return any(
        requires_per_version_approval(policies, output.claim.state, name)
        for name in recipients - {core.identity.member}
    )
