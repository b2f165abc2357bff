"""Determines the authors and reviews of an asset's code, what changed since its last review, and who can review it.

The results reflect how this node would vote right now, assuming that the step reports the digest of its source code.
These functions run in the node's worker thread.

Spec: docs/spec/reviews.md.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Final

from comity.attestation.authority.credentials import (
    CredentialChain,
    check_credential_scope,
    verify_credential_chain,
)
from comity.attestation.evaluation.approvals import OWN_INTENT
from comity.attestation.evaluation.reviews import (
    BY_AGENT,
    OWN_CODE,
    SignedStatement,
    ValidCodeStatements,
    find_reviewer_problem,
    is_person,
)
from comity.attestation.state_machines.supporting_records import get_credential_chain
from comity.attestation.state_machines.tracked_intent import UNDECIDED_STATUSES
from comity.node.client.code_schemas import AssetCode, CodeChanges, CodeStatement, StatementState
from comity.node.client.problems import format_truncated_list
from comity.node.client.step_schemas import CodedReason, ParameterValue
from comity.node.core.code_file_lists import FileListsByDigest, find_stored_file_lists, read_file_digests
from comity.node.core.code_statements import find_statements_for_source, list_code_statements
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.approvers import expand_authority_classes, summarize_record_author
from comity.node.derived_state.assets import format_local_asset_name
from comity.node.derived_state.intent_status import find_own_vote, is_intent_open
from comity.node.derived_state.revocations import get_revocation_status
from comity.node.derived_state.signer_owners import is_outsider
from comity.node.messages.coded_reasons import convert_need_to_reason
from comity.node.messages.escaping import quote_if_needed
from comity.node.messages.reason_text import format_cause, format_remedy
from comity.node.store.state_rows import AssetSourceRow
from comity.protocol.bodies.execution import GroupEvaluation, Intent, Observation, PartitionGroup
from comity.protocol.bodies.governance import Credential
from comity.protocol.decision_inputs.code_reviews import (
    AUTHORED,
    CODE_REVIEW,
    REVIEWED,
    covers_asset,
    get_asset_pattern,
    list_matchable_names,
)
from comity.protocol.decision_inputs.extracts import ORCHESTRATOR
from comity.protocol.serialization.identifiers import matches_pattern
from comity.protocol.serialization.name_escaping import unescape_asset_names
from comity.protocol.serialization.toml_values import format_utc_timestamp
from comity.protocol.serialization.verified import VerifiedRecord

PATHS_MAX: Final = 10
"""The maximum number of paths to list for each kind of change. More would not fit in a message."""
ASSETS_LISTED_MAX: Final = 3
"""The maximum number of assets whose changes one need lists. A held run's response is rebuilt every second."""
EARLIER_STATEMENTS_MAX: Final = 16
"""The number of statements about exactly one asset that are read to find that asset's last review."""

_PROBLEM_MESSAGES: Final = {
    BY_AGENT: "agents cannot review code",
    OWN_CODE: "the reviewer is an author of this code, or shares a delegation or a key with an author",
    OWN_INTENT: "the reviewer is the requester, or shares a delegation or a key with the requester",
}
_CHANGE_KINDS: Final = ("changed", "added", "removed")


def validate_credential_chain(core: CoalitionCore, credential: bytes | None) -> CredentialChain | str:
    """Return a credential's delegation chain if it is currently valid, or else a message that explains why not."""
    links = get_credential_chain(credential, core.record_set)
    governance = core.record_set.get_governance()
    if governance is None:
        return "this node has not received the active policy yet"
    if state := next(filter(None, (get_revocation_status(core, link) for link in links)), ""):
        return f"the credential was {state}"
    if core.record_set.is_distrusted_after_restore(credential or b""):
        return (
            "the credential predates a restore that has not been confirmed yet"
            f" ({core.restore_state.confirm_command})"
        )
    links_by_id = {link.id: link for link in links}
    chain = verify_credential_chain(
        credential or b"", links_by_id, governance.epoch, governance.taxonomy, core.clock.now()
    )
    return (
        chain
        if isinstance(chain, CredentialChain)
        else format_cause(chain.cause.code, chain.cause.parameters)
    )


def _evaluate_statement(
    core: CoalitionCore, record: VerifiedRecord[Observation]
) -> tuple[StatementState, CredentialChain | str]:
    """Check whether a signed code review or declaration of authorship is valid, regardless of the asset.

    Returns two values. The first is a status, such as `withdrawn`. The second is the signer's chain of credentials if
    the record is valid, and otherwise a message that explains why it is not.
    """
    if get_revocation_status(core, record):
        return "withdrawn", "it was withdrawn"
    if core.record_set.is_distrusted_after_restore(record.id):
        return "does not count", "it predates a restore, so a later withdrawal may have been lost"
    if core.clock.now() >= record.body.not_after:
        return "ended", f"it expired on {format_utc_timestamp(record.body.not_after)}"
    chain = validate_credential_chain(core, record.authority)
    return "counts" if isinstance(chain, CredentialChain) else "does not count", chain


def build_statement_summary(
    core: CoalitionCore, record: VerifiedRecord[Observation], problem: str = ""
) -> CodeStatement:
    """Build a summary of a code review or authorship statement for display.

    `problem` is the reason why the statement doesn't apply to a particular asset, if any.
    """
    state, chain = _evaluate_statement(core, record)
    kinds = {link.body.subject_kind for link in get_credential_chain(record.authority, core.record_set)}
    return {
        "record": record.id.hex(),
        "claim": record.body.claim,
        **summarize_record_author(core, record),
        "kind": "agent" if "agent" in kinds else "person" if kinds == {"person"} else "automation",
        "not_after": record.body.not_after,
        "assets": get_asset_pattern(record.body),
        "digests": [digest.hex() for digest in record.header.subject],
        "revision": str(record.body.parameters.get("revision", "")),
        "state": "does not count" if problem else state,
        "why": chain if isinstance(chain, str) else problem,
    }


def satisfies_review_need(
    core: CoalitionCore, member: str, classes: Iterable[str], need: CodedReason, *, by_person: bool
) -> bool:
    """Check whether a reviewer meets a rule's requirement (`need`) for a code review.

    The requirement may specify an authority class that the reviewer must have, and a member that the reviewer must
    belong to. If it specifies a member, the review must be signed by a person rather than reported by CI.
    """
    required = need.parameters
    return ("class" not in required or required["class"] in expand_authority_classes(core, classes)) and (
        "member" not in required or (by_person and required["member"] == member)
    )


def diff_file_lists(
    core: CoalitionCore, old: FileListsByDigest | None, new: FileListsByDigest | None
) -> CodeChanges | None:
    """Return the paths that differ between two versions of source code, or `None` if either file list is unknown."""
    if old is None or new is None:
        return None
    before = read_file_digests(core, old, new)
    after = read_file_digests(core, new, old)
    changed = sorted(path for path in before.keys() & after.keys() if before[path] != after[path])
    added = sorted(after.keys() - before.keys())
    removed = sorted(before.keys() - after.keys())
    more = sum(len(paths[PATHS_MAX:]) for paths in (changed, added, removed))
    return CodeChanges(
        changed=changed[:PATHS_MAX], added=added[:PATHS_MAX], removed=removed[:PATHS_MAX], more=more
    )


def diff_source_versions(core: CoalitionCore, asset: str, old: bytes, new: bytes) -> CodeChanges | None:
    """Return the paths that differ between two versions of an asset's code, given their digests.

    Returns `None` if the node doesn't have the file lists of both versions.
    """
    return diff_file_lists(
        core, find_stored_file_lists(core, asset, old), find_stored_file_lists(core, asset, new)
    )


def format_code_changes(changes: CodeChanges) -> str:
    """Format code changes as text, such as `changed a.py; added b.py`."""
    paths = zip(_CHANGE_KINDS, (changes["changed"], changes["added"], changes["removed"]), strict=True)
    phrases = [
        f"{kind} {', '.join(map(quote_if_needed, kind_paths))}" for kind, kind_paths in paths if kind_paths
    ]
    return "; ".join(phrases) + (f"; {changes['more']} more files differ" if changes["more"] else "")


def _describe_review(row: CodeStatement) -> str:
    by = f"reported by CI ({row['by']})" if row["kind"] == "automation" else f"by {row['by']}"
    return f"the review {by} at {format_utc_timestamp(row['at'])}"


@dataclass(frozen=True)
class CodeReviewState:
    """The reviews and authorship of one version of an asset's code.

    Attributes:
        intent: the intent for which the reviews are evaluated. Without an intent, reviews are not checked against a
            particular requester, environment, or purpose.
        checkout_lists: the source files and their digests from a local checkout, for code that the node may not have
            seen yet.
    """

    core: CoalitionCore
    asset: str
    source: bytes | None
    intent: VerifiedRecord[Intent] | None = None
    checkout_lists: FileListsByDigest | None = None

    @cached_property
    def file_lists(self) -> FileListsByDigest | None:
        return self.checkout_lists or find_stored_file_lists(self.core, self.asset, self.source or b"")

    @cached_property
    def statements(self) -> list[VerifiedRecord[Observation]]:
        statements = find_statements_for_source(self.core, self.source) if self.source is not None else []
        return [record for record in statements if covers_asset(record.body, self.asset)]

    @cached_property
    def valid_statements(self) -> list[SignedStatement]:
        """The currently valid review and authorship statements whose signer's credential covers the asset."""
        chains = ((record, _evaluate_statement(self.core, record)[1]) for record in self.statements)
        return [
            SignedStatement(record, chain)
            for record, chain in chains
            if isinstance(chain, CredentialChain) and self._covers_asset(chain)
        ]

    @cached_property
    def _requester_chain(self) -> CredentialChain | None:
        links = (
            get_credential_chain(self.intent.body.credential, self.core.record_set)
            if self.intent is not None
            else []
        )
        return CredentialChain(tuple(links)) if links else None

    def _covers_asset(self, chain: CredentialChain) -> bool:
        for glob in chain.subject_credential.assets:
            if any(matches_pattern(glob, name) for name in list_matchable_names(self.asset)):
                return True
        return False

    def explain_invalid_statement(self, chain: CredentialChain, claim: str = REVIEWED) -> str:
        """Explain why a review or declaration of authorship would be invalid for this code, given who signs it.

        `chain` is the signer's chain of credentials. Returns an empty string if the record would be valid.
        """
        credential = chain.subject_credential
        intent = self.intent
        if not self._covers_asset(chain):
            return (
                f"the credential for {credential.subject} does not cover {unescape_asset_names(self.asset)}"
            )
        if claim == AUTHORED:
            return ""
        if reason := find_reviewer_problem(chain, self.valid_statements, self._requester_chain):
            return _PROBLEM_MESSAGES[reason]
        realm = intent.header.realm if intent is not None else credential.realms[0]
        purpose = intent.body.purpose if intent is not None else next(iter(credential.purposes), "")
        findings = [
            check_credential_scope(chain, "approve", name, realm, purpose)
            for name in list_matchable_names(self.asset)
        ]
        first = findings[0]
        return format_cause(first.cause.code, first.cause.parameters) if first and all(findings) else ""

    def can_satisfy_need(self, chain: CredentialChain, need: CodedReason) -> bool:
        """Check whether a reviewer could validly review this code and thereby meet a review requirement (`need`).

        `chain` is that reviewer's chain of credentials.
        """
        fits = satisfies_review_need(
            self.core, chain.links[0].member, chain.classes, need, by_person=is_person(chain)
        )
        # A rule that requires a review from a specific member sees that member's review regardless.
        if fits and self.intent is not None and "class" in need.parameters:
            fits = not is_outsider(self.core, self.intent, chain, "code_reviews")
        return fits and not self.explain_invalid_statement(chain)

    def _is_matching_review(self, row: CodeStatement, need: CodedReason | None) -> bool:
        by_person = row["kind"] == "person"
        return row["claim"] == REVIEWED and (
            need is None
            or satisfies_review_need(self.core, row["member"], row["classes"], need, by_person=by_person)
        )

    def _find_previous_review(
        self, need: CodedReason | None
    ) -> tuple[CodeStatement | None, CodeChanges | None]:
        """Find the latest review of another version of the asset's code, and the code changes since that version.

        Expired reviews are included, but reviews that are invalid for any other reason are not.
        """
        core = self.core
        if self.intent is not None and self.intent.body.run.orchestrator == ORCHESTRATOR:
            return None, None
        stored_at = {entry.source: entry.at for entry in core.store.find_all(AssetSourceRow, self.asset)}
        records = [
            statement for source in stored_at for statement in find_statements_for_source(core, source)
        ]
        records += list_code_statements(core, self.asset, EARLIER_STATEMENTS_MAX)
        records.sort(
            key=lambda r: (r.header.at, max(stored_at.get(s, 0) for s in r.header.subject)), reverse=True
        )
        for record in records:
            sources = record.header.subject
            if self.source in sources or not covers_asset(record.body, self.asset):
                continue
            earlier_states = [
                CodeReviewState(core, self.asset, source) for source in sources if source in stored_at
            ]
            chain = _evaluate_statement(core, record)[1]
            old = earlier_states[0] if earlier_states else CodeReviewState(core, self.asset, sources[0])
            row = build_statement_summary(
                core,
                record,
                old.explain_invalid_statement(chain) if isinstance(chain, CredentialChain) else "",
            )
            if row["state"] in ("counts", "ended") and self._is_matching_review(row, need):
                known = filter(
                    None, (diff_file_lists(core, code.file_lists, self.file_lists) for code in earlier_states)
                )
                return row, min(known, key=lambda changes: len(format_code_changes(changes)), default=None)
        return None, None

    def to_summary(self, need: CodedReason | None = None) -> AssetCode:
        """Summarize the code's authors and reviews for display.

        `need` is an optional requirement that a rule places on reviews. If it is given, reviews that don't meet the
        requirement are ignored in two parts of the summary: the status message, and the most recent review.
        """
        problems: dict[bytes, str] = {}
        for record in self.statements:
            chain = _evaluate_statement(self.core, record)[1]
            problems[record.id] = (
                self.explain_invalid_statement(chain, record.body.claim)
                if isinstance(chain, CredentialChain)
                else ""
            )
        rows = [build_statement_summary(self.core, record, problems[record.id]) for record in self.statements]
        valid = [signed for signed in self.valid_statements if not problems[signed.record.id]]
        authorships = tuple(signed for signed in valid if signed.is_authorship)
        writer = self.core.record_set.epoch.find_asset_writer(self.asset) or ""
        facts = ValidCodeStatements(
            writer, authorships, tuple(signed for signed in valid if not signed.is_authorship)
        ).to_code_facts()
        earlier, changes = self._find_previous_review(need) if self.source is not None else (None, None)
        reviews = (row for row in rows if self._is_matching_review(row, need))
        review = min(reviews, key=lambda row: row["state"] != "counts", default=None)
        return {
            "asset": self.asset,
            "digest": (self.source or b"").hex(),
            "authors": list(facts.authors),
            "by_agent": facts.by_agent,
            "reviewers": list(facts.reviewers),
            "statements": rows,
            "earlier": earlier,
            "changes": changes,
            "said": self._format_review_status(review, earlier, changes, need),
        }

    def _format_review_status(
        self,
        review: CodeStatement | None,
        earlier: CodeStatement | None,
        changes: CodeChanges | None,
        need: CodedReason | None,
    ) -> str:
        if self.source is None:
            return "the request has no code digest, so no review can apply to it"
        if review is not None:
            if review["why"]:
                return f"{_describe_review(review)} is not valid: {review['why']}"
            if need and "class" not in need.parameters and review["kind"] == "automation":
                return f"{_describe_review(review)} does not satisfy a rule that requires review by a person"
            return f"{_describe_review(review)} is valid until {format_utc_timestamp(review['not_after'])}"
        if earlier is None:
            return f"this node has no {'matching ' if need and need.parameters else ''}review on record"
        if changes is None:
            return (
                f"{_describe_review(earlier)} covers different code, and this node cannot compare the files"
            )
        return f"changes since {_describe_review(earlier)}: {format_code_changes(changes)}"


def summarize_intent_code(core: CoalitionCore, intent: VerifiedRecord[Intent]) -> list[AssetCode]:
    sources = {group.asset: group.source for group in intent.body.classes}
    return [CodeReviewState(core, asset, source, intent).to_summary() for asset, source in sources.items()]


def list_missing_reviews(
    core: CoalitionCore, intent: VerifiedRecord[Intent], evaluations: Sequence[GroupEvaluation] = ()
) -> list[tuple[PartitionGroup, CodedReason]]:
    """List the outputs of an intent that still require a code review, as `(output, review requirement)` pairs.

    Each output is a group of one asset's partitions. By default, the requirements are read from this organization's
    vote on the intent. If `evaluations` contains the results of evaluating the policies, they are read from those
    results instead.
    """
    vote = None if evaluations else find_own_vote(core, intent.id)
    evaluated = zip(
        intent.body.classes, vote.body.judgements if vote is not None else evaluations, strict=False
    )
    needs = ((group, need) for group, evaluation in evaluated for need in evaluation.outcome.needs)
    return [(group, convert_need_to_reason(need)) for group, need in needs if need.code == CODE_REVIEW]


def find_unreviewed_assets(core: CoalitionCore, intent: VerifiedRecord[Intent]) -> dict[str, CodedReason]:
    """Return the assets that were left out of an intent's permit because their code had not been reviewed.

    Each asset maps to its review requirement. An asset is omitted if it has since been reviewed, or if another intent
    has been submitted for it.
    """
    unreviewed: dict[str, CodedReason] = {}
    at = intent.header.at
    realm = intent.header.realm
    undecided = (
        tracked.intent
        for tracked in core.requester.list_active_intents()
        if tracked.status in UNDECIDED_STATUSES
    )
    in_environment = (other.body for other in undecided if other.header.realm == realm)
    waiting = {(output.asset, output.source) for body in in_environment for output in body.classes}
    for group, need in list_missing_reviews(core, intent):
        if (group.asset, group.source) in waiting:
            continue
        intent_ids = core.store.find_intent_ids(
            core.coalition, asset=group.asset, member=intent.member, since=at
        )
        others = (
            other for other in core.record_set.get_all(intent_ids, Intent) if other.header.realm == realm
        )
        if any(other.header.at > at or is_intent_open(core, other) for other in others):
            continue
        code = CodeReviewState(core, group.asset, group.source, intent)
        reviewers = (signed.chain for signed in code.valid_statements if not signed.is_authorship)
        if not any(
            code.can_satisfy_need(chain, need)
            for chain in reviewers
            if is_person(chain) or "class" in need.parameters
        ):
            unreviewed[group.asset] = need
    return unreviewed


def can_provide_needed_review(core: CoalitionCore, intent: VerifiedRecord[Intent], credential: bytes) -> bool:
    """Check whether a code review signed under `credential` would meet a requirement that an intent is waiting for."""
    chain = validate_credential_chain(core, credential)
    return isinstance(chain, CredentialChain) and any(
        group.source is not None
        and CodeReviewState(core, group.asset, group.source, intent).can_satisfy_need(chain, need)
        for group, need in list_missing_reviews(core, intent)
    )


def add_review_details_to_needs(
    core: CoalitionCore,
    intent: VerifiedRecord[Intent],
    needs: Iterable[CodedReason],
    evaluations: Sequence[GroupEvaluation] = (),
    asset: str = "",
) -> list[CodedReason]:
    """Given an intent's unmet requirements (`needs`), add helpful details to those that ask for a code review.

    The details are what changed in the code, who can review it, and the command to run. Other requirements are returned
    unchanged.

    Args:
        evaluations: the results of evaluating the policies. Pass them for a dry run, which has no votes to read the
            results from.
        asset: the output that the requirements refer to, if they all refer to the same one.
    """
    return [
        _add_review_details(core, intent, need, evaluations, asset) if need.code == CODE_REVIEW else need
        for need in needs
    ]


def _add_review_details(
    core: CoalitionCore,
    intent: VerifiedRecord[Intent],
    need: CodedReason,
    evaluations: Sequence[GroupEvaluation],
    only_asset: str,
) -> CodedReason:
    groups = [group for group in intent.body.classes if group.asset == only_asset]
    groups = groups or [
        group
        for group, missing_review in list_missing_reviews(core, intent, evaluations)
        if missing_review == need
    ]
    sources = {group.asset: group.source for group in groups or intent.body.classes}
    codes = [CodeReviewState(core, asset, source, intent) for asset, source in sources.items()][
        :ASSETS_LISTED_MAX
    ]
    if all(code.source is None for code in codes):
        unknown = "a dry run has no access to the code; to see its reviews, run `comity code show ASSET`"
        reason = unknown if evaluations else codes[0].to_summary()["said"]
        return replace(need, message=f"{need.message} ({reason})")
    summaries = [code.to_summary(need) for code in codes]
    descriptions = [f"{format_local_asset_name(core, row['asset'])}: {row['said']}" for row in summaries]
    if len(sources) > len(codes):
        descriptions.append(f"{len(sources) - len(codes)} more assets")
    credentials = (
        record for record in core.record_set.list_by_type(Credential) if "approve" in record.body.actions
    )
    chains = (
        chain
        for record in credentials
        if isinstance(chain := validate_credential_chain(core, record.id), CredentialChain)
    )
    eligible = (chain for chain in chains if is_person(chain) or "class" in need.parameters)
    people = sorted(
        {chain.subject for chain in eligible if any(code.can_satisfy_need(chain, need) for code in codes)}
    )
    uses_asset_name = evaluations or (len(sources) == 1 and intent.body.run.orchestrator != ORCHESTRATOR)
    parameters: dict[str, ParameterValue] = {
        **need.parameters,
        "review": unescape_asset_names(codes[0].asset) if uses_asset_name else intent.id.hex()[:16],
        "reviewers": ",".join(people[:PATHS_MAX]),
    }
    if intent.body.run.orchestrator == "comity-exec":
        parameters["of"] = "command"
    for kind in _CHANGE_KINDS:
        if paths := {path for row in summaries if row["changes"] for path in row["changes"][kind]}:
            parameters[kind] = ",".join(sorted(paths))
    detailed = replace(need, parameters=parameters)
    who = (
        f"{format_truncated_list(people)} can review it with"
        if people
        else "no one has a credential to review it yet. Anyone who is issued one can run"
    )
    return replace(
        detailed, message=f"{need.message} ({'. '.join(descriptions)}); {who} `{format_remedy(detailed, '')}`"
    )
