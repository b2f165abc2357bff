"""Decides which code reviews and statements of authorship in an ask count, and whether the code is an agent's.

A requester can leave statements out, and an agent need not sign. So code counts as an agent's unless a person of the
writer has signed as its author, and each review names the authors that its signer knew.

Spec: docs/spec/reviews.md.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from comity.attestation.authority.credentials import (
    CredentialChain,
    DependencyRecords,
    check_credential_scope,
    verify_credential_chain,
)
from comity.attestation.evaluation.approvals import OWN_INTENT
from comity.attestation.evaluation.evaluation_context import Governance
from comity.attestation.policy.engine import CodeFacts
from comity.protocol.bodies.execution import Intent, Observation, PartitionGroup
from comity.protocol.decision_inputs.code_reviews import (
    AUTHORED,
    OUTCOMES,
    covers_asset,
    get_review_authors,
    list_matchable_names,
)
from comity.protocol.serialization.identifiers import matches_pattern
from comity.protocol.serialization.verified import AnyRecord, VerifiedRecord, filter_by_body_type

OWN_CODE: Final = "own_code"
"""The reason why a review does not count if its signer is an author, or shares a subject or a key with one."""
BY_AGENT: Final = "by_agent"
"""The reason why a review does not count if an agent is in its signer's chain."""


@dataclass(frozen=True, slots=True)
class SignedStatement:
    """A statement about code that is in force, and the sound chain of its signer."""

    record: VerifiedRecord[Observation]
    chain: CredentialChain

    @property
    def is_authorship(self) -> bool:
        return self.record.body.claim == AUTHORED

    @property
    def by_person(self) -> bool:
        return is_person(self.chain)


@dataclass(frozen=True, slots=True)
class ValidCodeStatements:
    """The statements that count for the code of one asset. A review that is not by a person is the word of CI."""

    writer: str
    authorships: tuple[SignedStatement, ...] = ()
    reviews: tuple[SignedStatement, ...] = ()

    def to_code_facts(self) -> CodeFacts:
        """The facts that rules read."""
        human_reviews = [review for review in self.reviews if review.by_person]
        listed_authors = {
            author for review in self.reviews for author in get_review_authors(review.record.body)
        }
        is_claimed = any(claim.record.member == self.writer for claim in self.authorships)
        return CodeFacts(
            by_agent=not (is_claimed and all(claim.by_person for claim in self.authorships)),
            authors=tuple(sorted(listed_authors | {claim.chain.subject for claim in self.authorships})),
            reviewers=tuple(sorted({review.chain.subject for review in human_reviews})),
            reviewer_members=tuple(sorted({review.record.member for review in human_reviews})),
            reviews=tuple(sorted({name for review in self.reviews for name in review.chain.classes})),
        )


def is_person(chain: CredentialChain) -> bool:
    """Whether all links of a chain are persons. An agent that may delegate could otherwise call a key a person."""
    return all(link.body.subject_kind == "person" for link in chain.links)


def is_unexpired_code_statement(record: AnyRecord, t: int) -> bool:
    """Whether a record is a statement about code that has not ended at t."""
    body = record.body
    return (
        isinstance(body, Observation)
        and body.claim in OUTCOMES
        and record.header.outcome == OUTCOMES[body.claim]
        and record.role == "subject"
        and t < body.not_after
    )


def list_code_statements(
    dependency_records: DependencyRecords, governance: Governance, t: int
) -> list[SignedStatement]:
    """The statements among some records that are in force at t, in the order of their ids."""
    signed_statements: list[SignedStatement] = []
    for record in filter_by_body_type(Observation, map(dependency_records.get, sorted(dependency_records))):
        if record.authority is not None and is_unexpired_code_statement(record, t):
            chain = verify_credential_chain(
                record.authority, dependency_records, governance.epoch, governance.taxonomy, t
            )
            if isinstance(chain, CredentialChain):
                signed_statements.append(SignedStatement(record, chain))
    return signed_statements


def select_code_statements(
    signed_statements: Iterable[SignedStatement],
    intent: VerifiedRecord[Intent],
    group: PartitionGroup,
    requester: CredentialChain,
) -> ValidCodeStatements:
    """The statements that count for one class of an intent. The caller checks that evidence has its source.

    A review does not count if its signer's chain has an agent, or shares a subject or key with the requester's or an
    author's. Nor does it if a statement of the signer's own organization names someone in that chain as an author.
    """
    names, realm, purpose = list_matchable_names(group.asset), intent.header.realm, intent.body.purpose
    relevant_statements = [
        statement
        for statement in signed_statements
        if group.source in statement.record.header.subject
        and covers_asset(statement.record.body, group.asset)
        and any(
            matches_pattern(pattern, name)
            for pattern in statement.chain.subject_credential.assets
            for name in names
        )
    ]
    reviews = (
        statement
        for statement in relevant_statements
        if not statement.is_authorship
        and find_reviewer_problem(statement.chain, relevant_statements, requester) is None
        and any(
            check_credential_scope(statement.chain, "approve", name, realm, purpose) is None for name in names
        )
    )
    return ValidCodeStatements(
        intent.member,
        tuple(statement for statement in relevant_statements if statement.is_authorship),
        tuple(reviews),
    )


def find_reviewer_problem(
    reviewer: CredentialChain,
    relevant_statements: Sequence[SignedStatement],
    requester: CredentialChain | None,
) -> str | None:
    """The reason why a holder cannot review some code, whatever its credential allows; None if it can.

    Args:
        about: the statements about the code. Only the reviews of a holder's own organization can name it as an author,
            so that no partner can keep it from reviewing.
    """
    if any(link.body.subject_kind == "agent" for link in reviewer.links):
        return BY_AGENT
    if requester is not None and reviewer.overlaps(requester):
        return OWN_INTENT
    for statement in relevant_statements:
        if statement.is_authorship and reviewer.overlaps(statement.chain):
            return OWN_CODE
        is_colleague = statement.record.member == reviewer.links[0].member
        if is_colleague and reviewer.subjects & get_review_authors(statement.record.body):
            return OWN_CODE
    return None
