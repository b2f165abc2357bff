"""Determines which roles a group of approvers can fill together.

Spec: docs/spec/policy.md section 8, and docs/spec/decision.md section 2.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from comity.attestation.authority.credentials import CredentialChain

ROLE_SETS_MAX: Final = 64
"""The number of alternative assignments of people to roles that are tried.

This covers every assignment of up to seven roles. Leaving one out can only make a request wait for another approver.
"""


def list_role_sets(choices: Iterable[tuple[CredentialChain, frozenset[str]]]) -> list[frozenset[str]]:
    """List the sets of roles that people can fill if each person makes only one choice, largest first.

    A choice is a signer's credential chain, and what that signer would fill. The result is never empty, and omits any
    set that another set contains.
    """
    role_sets = [frozenset[str]()]
    for alternatives in _group_by_person(choices):
        extended = {filled | choice for filled in role_sets for choice in alternatives}
        role_sets = list[frozenset[str]]()
        for filled in sorted(extended, key=lambda roles: (-len(roles), sorted(roles))):
            if len(role_sets) < ROLE_SETS_MAX and not any(filled <= other for other in role_sets):
                role_sets.append(filled)
    return role_sets


def _group_by_person(choices: Iterable[tuple[CredentialChain, frozenset[str]]]) -> list[set[frozenset[str]]]:
    """Group choices by person. Chains that are connected through a shared subject or key belong to one person."""
    people: list[tuple[set[object], set[frozenset[str]]]] = []
    for chain, choice in choices:
        # Two organizations can use the same subject name for different people.
        names: set[object] = {*chain.keys, *((link.member, link.body.subject) for link in chain.links)}
        alternatives = {choice}
        for person in [person for person in people if person[0] & names]:
            people.remove(person)
            names |= person[0]
            alternatives |= person[1]
        people.append((names, alternatives))
    return [alternatives for _, alternatives in people]
