"""Determines whether the current policies allow a member to get a copy of a version, based on its data classes.

Spec: docs/spec/policy.md section 8.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from comity.protocol.bodies.governance import Policy, Release
from comity.protocol.decision_inputs.governance_state import GovernanceState

EVERYBODY = "*"


@dataclass(frozen=True, slots=True)
class ReleaseTerms:
    """The terms on which policies allow a member to get a copy of some data.

    Attributes:
        withheld: the data classes that a policy doesn't release to the member. If there are none, the policies allow
            the copy.
        approvals: the authority classes that must approve the copy.
        each_version: those of `approvals` that must approve each version separately, instead of the asset as a whole.
    """

    withheld: tuple[str, ...] = ()
    approvals: tuple[str, ...] = ()
    each_version: tuple[str, ...] = ()


def get_release_terms(policies: Iterable[Policy], state: GovernanceState, member: str) -> ReleaseTerms:
    """Return the terms on which `policies` allow `member` to get a copy of a version.

    `state` is the version's recorded metadata, which includes its data classes. If a policy has any release settings,
    they must allow the member to get every one of those classes. For each class, the first matching setting applies. No
    setting matches data that has no class.
    """
    return get_release_terms_for_classes(policies, state.data_classes, member)


def get_release_terms_for_classes(
    policies: Iterable[Policy], data_classes: Sequence[str], member: str
) -> ReleaseTerms:
    """Return the terms on which `policies` release data of `data_classes` to `member`.

    Use this instead of `get_release_terms` if only the data's classes are known.
    """
    withheld: set[str] = set()
    approvals: set[str] = set()
    each_version: set[str] = set()
    for policy in policies:
        if not policy.releases:
            continue
        for data_class in data_classes or ("",):
            release = next((r for r in policy.releases if _matches_release(r, data_class, member)), None)
            if release is None:
                withheld.add(data_class)
            else:
                approvals.update(release.approvals)
                each_version.update(release.approvals if release.each_version else ())
    return ReleaseTerms(tuple(sorted(withheld)), tuple(sorted(approvals)), tuple(sorted(each_version)))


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


def _matches_release(release: Release, data_class: str, member: str) -> bool:
    recipients = {EVERYBODY, member} & set(release.recipients)
    return bool(recipients) and is_class_within(data_class, release.data_class)
