"""Determines whether the current policies allow a member to get a copy of a version, based on its data classes.

Spec: docs/spec/policy.md section 8.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Literal

from comity.protocol.bodies.governance import Credential, Policy, Release, Taxonomy
from comity.protocol.decision_inputs.governance_state import GovernanceState
from comity.protocol.serialization.identifiers import matches_pattern

EVERYBODY = "*"


@dataclass(frozen=True, slots=True)
class ReleaseTerms:
    """The terms on which policies allow a member to get a copy of some data.

    Attributes:
        withheld: the data classes that a policy doesn't release to the member. If there are none, the policies allow
            the copy.
        approvals: the authority classes that must approve the copy.
        each_version: those of `approvals` that must approve each version separately, instead of the asset as a whole.
        releases: the releases whose approvals are required.
    """

    withheld: tuple[str, ...] = ()
    approvals: tuple[str, ...] = ()
    each_version: tuple[str, ...] = ()
    releases: tuple[Release, ...] = field(default=(), compare=False)


def get_release_terms(policies: Iterable[Policy], state: GovernanceState, member: str) -> ReleaseTerms:
    """Return the terms on which `policies` allow `member` to get a copy of a version.

    `state` is the version's recorded metadata, which includes its data classes. If a policy has any release settings,
    they must allow the member to get every one of those classes. Only the settings for the most specific matching class
    decide that. No setting matches data that has no class.
    """
    return get_release_terms_for_classes(policies, state.data_classes, member)


def get_release_terms_for_classes(
    policies: Iterable[Policy], data_classes: Sequence[str], member: str
) -> ReleaseTerms:
    """Return the terms on which `policies` release data of `data_classes` to `member`.

    Use this instead of `get_release_terms` if only the data's classes are known.
    """
    withheld: set[str] = set()
    releases: list[Release] = []
    for policy in policies:
        if not policy.releases:
            continue
        for data_class in data_classes or ("",):
            applicable = _find_applicable_releases(policy, data_class, member)
            releases += applicable
            if not applicable:
                withheld.add(data_class)
    approvals = {name for release in releases for name in release.approvals}
    each_version = {name for release in releases if release.each_version for name in release.approvals}
    return ReleaseTerms(
        tuple(sorted(withheld)),
        tuple(sorted(approvals)),
        tuple(sorted(each_version)),
        tuple(dict.fromkeys(releases)),
    )


def _find_applicable_releases(policy: Policy, data_class: str, member: str) -> list[Release]:
    """Return the releases whose approvals a copy needs, or an empty list if the policy doesn't allow the copy."""
    covering = [release for release in policy.releases if is_class_within(data_class, release.data_class)]
    most_specific = max((release.data_class for release in covering), key=len, default="")
    matching = [release for release in covering if {EVERYBODY, member} & set(release.recipients)]
    deciding = next((release for release in matching if release.data_class == most_specific), None)
    # A broader release that comes first can't allow the copy, but its approvals are required too.
    return [matching[0], deciding] if deciding is not None else []


def is_listed_issuer(taxonomy: Taxonomy, authority_class: str, member: str) -> bool:
    """Check whether the taxonomy explicitly lists `member` in the `issuers` of a class."""
    return any(entry.name == authority_class and member in entry.issuers for entry in taxonomy.classes)


def is_listed_approver(
    policies: Iterable[Policy], taxonomy: Taxonomy, authority_classes: Sequence[str], member: str
) -> bool:
    """Check whether the taxonomy or any release explicitly lets `member` approve in one of `authority_classes`."""
    if any(is_listed_issuer(taxonomy, name, member) for name in authority_classes):
        return True
    return any(
        member in release.approvers and not set(release.approvals).isdisjoint(authority_classes)
        for policy in policies
        for release in policy.releases
    )


def find_approval_problem(
    policies: Sequence[Policy],
    taxonomy: Taxonomy,
    asset: str,
    writer: str,
    owners: Iterable[str],
    recipient: str,
    signer: str,
    credential: Credential | None,
) -> Literal["", "needs_no_consent", "not_an_owner", "not_an_approver"]:
    """Return why an approval of all versions of an asset can't count for a version, or `""` if it may count.

    Args:
        signer: the member that the approval comes from.
        credential: the approver's credential, or `None` if the organization signed.
    """
    is_other_owner = signer in owners and signer not in (writer, recipient)
    if credential is None:
        return "" if is_other_owner else "needs_no_consent"
    if not (
        is_other_owner
        or signer == writer
        or is_listed_approver(policies, taxonomy, credential.classes, signer)
    ):
        return "not_an_owner"
    releases = [release for policy in policies for release in policy.releases if release.approvals]
    roles = {name for release in releases if not release.each_version for name in release.approvals}
    is_approver = (
        credential.subject_kind == "person"
        and "approve" in credential.actions
        and any(matches_pattern(pattern, asset) for pattern in credential.assets)
        and not roles.isdisjoint(credential.classes)
    )
    return "not_an_approver" if releases and not is_approver else ""


def requires_per_version_approval(
    policies: Sequence[Policy], state: GovernanceState | None, member: str
) -> bool:
    """Check whether `member` may get copies of the data, but only of versions that are approved individually."""
    if state is None or not any(release.each_version for policy in policies for release in policy.releases):
        return False
    terms = get_release_terms(policies, state, member)
    return bool(terms.each_version) and not terms.withheld


def is_class_within(inner: str, outer: str) -> bool:
    """Check whether the data class `inner` is `outer` or a subclass of it, as `health/lab` is of `health`."""
    return f"{inner}/".startswith(f"{outer}/")
