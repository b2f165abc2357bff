"""Whether policy lets a member get a copy of data: a function of the policies in force and the data's governance state.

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
    """Whether a member may get a copy.

    Attributes:
        withheld: the data classes that a policy does not release to the member. If there are none, the member may get
            the copy.
        approvals: the classes of authority whose approvals the copy needs.
        each_version: those of `approvals` that have to approve the version itself.
    """

    withheld: tuple[str, ...] = ()
    approvals: tuple[str, ...] = ()
    each_version: tuple[str, ...] = ()


def get_release_terms(policies: Iterable[Policy], state: GovernanceState, member: str) -> ReleaseTerms:
    """Whether each policy with releases has one for every data class of the data and for the member.

    The first release that fits counts. Data without a class fits no release.
    """
    return get_release_terms_for_classes(policies, state.data_classes, member)


def get_release_terms_for_classes(
    policies: Iterable[Policy], data_classes: Sequence[str], member: str
) -> ReleaseTerms:
    """As `releasable`, for data of which only the classes are known."""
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
    """Whether a member gets copies of some data, but only of versions that were approved one by one."""
    if state is None or not any(release.each_version for policy in policies for release in policy.releases):
        return False
    terms = get_release_terms(policies, state, member)
    return bool(terms.each_version) and not terms.withheld


def is_class_within(inner: str, outer: str) -> bool:
    """Whether a data class is another one, or lies in it: `health/lab` lies in `health`."""
    return f"{inner}/".startswith(f"{outer}/")


def _matches_release(release: Release, data_class: str, member: str) -> bool:
    recipients = {EVERYBODY, member} & set(release.recipients)
    return bool(recipients) and is_class_within(data_class, release.data_class)
