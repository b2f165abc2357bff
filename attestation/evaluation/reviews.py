"""Decides which code reviews and authorship statements are valid, and whether an AI agent wrote the code.

An authorship statement is a signed record in which someone says that they wrote the code. An author could stay hidden,
because a requester can omit such statements from a vote request, and an agent doesn't have to sign one. There are two
safeguards:

- Code is assumed to be written by an agent, unless a person in the asset writer's organization has signed as its
  author.
- Each review lists the authors that the reviewer knew about.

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
"""The reason code for ignoring a review whose signer is an author, or shares a subject or key with an author."""
BY_AGENT: Final = "by_agent"
"""The reason code for ignoring a review whose signer has an agent in their credential chain."""


@dataclass(frozen=True, slots=True)
class SignedStatement:
    """An unexpired code review or authorship statement, with its signer's valid credential chain."""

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
    """The valid signed records of who wrote and who reviewed one asset's code.

    A review that isn't signed by a person is assumed to come from a CI job.
    """

    writer: str
    authorships: tuple[SignedStatement, ...] = ()
    reviews: tuple[SignedStatement, ...] = ()

    def to_code_facts(self) -> CodeFacts:
        """Return the facts about the code's authors and reviewers that policy rules read."""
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
    """Check whether every credential in a delegation chain belongs to a person.

    Checking only the acting credential isn't enough, because an AI agent could delegate to a key and label it a
    person's.
    """
    return all(link.body.subject_kind == "person" for link in chain.links)


def is_unexpired_code_statement(record: AnyRecord, t: int) -> bool:
    """Check whether `record` is a code review or authorship statement that hasn't expired at time `t`."""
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
    """Return the code reviews and authorship statements that are valid at time `t`, sorted by record ID."""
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
    """Return the signed records of who wrote and who reviewed the code for one group of an intent's outputs.

    A review is ignored in any of these cases. Here, "reviewer" includes anyone who delegated to the reviewer.

    - The reviewer is an AI agent.
    - The reviewer's name or key also appears in the credential chain of the requester or of an author.
    - A record from the reviewer's own organization lists the reviewer as an author.

    The caller must check that the step's attestation evidence includes the digest of this code.
    """
    names = list_matchable_names(group.asset)
    realm = intent.header.realm
    purpose = intent.body.purpose
    relevant_statements = [
        statement
        for statement in signed_statements
        if group.source in statement.record.header.subject
        and covers_asset(statement.record.body, group.asset)
        and _has_matching_asset_pattern(statement.chain, names)
    ]
    authorships: list[SignedStatement] = []
    reviews: list[SignedStatement] = []
    for statement in relevant_statements:
        if statement.is_authorship:
            authorships.append(statement)
            continue
        chain = statement.chain
        if find_reviewer_problem(chain, relevant_statements, requester) is not None:
            continue
        if any(check_credential_scope(chain, "approve", name, realm, purpose) is None for name in names):
            reviews.append(statement)
    return ValidCodeStatements(intent.member, tuple(authorships), tuple(reviews))


def _has_matching_asset_pattern(chain: CredentialChain, names: Sequence[str]) -> bool:
    """Check whether an asset pattern in the subject's credential matches one of `names`."""
    patterns = chain.subject_credential.assets
    return any(matches_pattern(pattern, name) for pattern in patterns for name in names)


def find_reviewer_problem(
    reviewer: CredentialChain,
    relevant_statements: Sequence[SignedStatement],
    requester: CredentialChain | None,
) -> str | None:
    """Return the reason why `reviewer` may not review some code, or `None` if they may.

    AI agents, the requester, and the code's authors may not review it. The scope of the reviewer's credential isn't
    checked.

    Args:
        relevant_statements: the existing records of who wrote and who reviewed the code. An existing review may list
            `reviewer` as an author. That counts only if the review comes from the reviewer's own organization, so that
            a partner can't disqualify a reviewer.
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
