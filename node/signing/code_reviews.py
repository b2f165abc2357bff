"""Implements `comity code review`, `comity code author`, and `comity code show`.

The module finds an asset's code, and signs or withdraws records saying that someone reviewed or authored it. These
records are called statements. The signer signs only digests that were computed on their own machine, either from a
checkout or from the SQL that is displayed to them.

Spec: docs/spec/reviews.md.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Literal, cast

import msgspec

from comity.attestation.authority.authoring import NO_SALT, SigningIdentity
from comity.node.client import SourceManifest
from comity.node.client.code_schemas import AssetCodeDetails, CodeRequest
from comity.node.client.node_errors import NodeUnreachableError
from comity.node.clock import DAY_S
from comity.node.signing.approvals_and_tickets import build_intent_for_display, sign_withdrawal
from comity.node.signing.context import (
    SigningContext,
    decode_credential_body,
    decode_expected_body,
    is_record_id,
    is_record_id_prefix,
    now,
    qualify_subject,
)
from comity.node.signing.counterparts import (
    list_coalition_contexts,
    load_credentials_for_run,
    switch_credential,
)
from comity.protocol.bodies.execution import Observation
from comity.protocol.bodies.outcome import Parameter
from comity.protocol.decision_inputs.code_reviews import (
    AUTHORS_MAX,
    OUTCOMES,
    REVIEWED,
    build_review_parameters,
    compute_sql_source_digest,
    get_asset_pattern,
)
from comity.protocol.decision_inputs.extracts import ORCHESTRATOR, SqlStatement
from comity.protocol.errors import ConfigError
from comity.protocol.limits import SUBJECTS_MAX
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.identifiers import get_member_id
from comity.protocol.serialization.name_escaping import (
    AssetName,
    escape_asset_name,
    qualify_asset_pattern,
    unescape_asset_names,
)

if TYPE_CHECKING:
    from comity.node.client.responses import IntentDetails
    from comity.steps.evidence.sources_for_review import CheckoutSource

PATTERNS_MAX: Final = 16
"""The maximum number of asset names that each get their own statement. With more names, all of them share the pattern
`**`, because a vote request can reference only a few records as evidence.
"""
_PLACEHOLDER_MEMBER: Final = "checkout.invalid"
"""The member name to use when there is no node directory."""


@dataclass(frozen=True, slots=True)
class CodeSelection:
    """The command-line arguments and options that select which code to show or sign."""

    names: list[str]
    checkout: Path
    files: list[Path]
    command: str = ""


@dataclass(frozen=True, slots=True)
class StatementOptions:
    """The command-line options for signing a code review or authorship statement.

    `forge` contains the review details that CI reports from its code hosting platform.
    """

    claim: Literal["reviewed", "authored"]
    key: Path
    credential: str
    days: int
    authors: tuple[str, ...] = ()
    forge: dict[str, Parameter] = field(default_factory=dict[str, Parameter])
    out: Path | None = None


@dataclass(frozen=True, slots=True)
class AssetSource:
    """The source code that may produce an asset. A checkout can contain several such candidates for one asset.

    Attributes:
        pattern: the asset pattern that a review or authorship record for this code will apply to.
        code_details: what the node knows about this code. If no node is available, this contains only the asset's name,
            the code's digest, and the list of source files.
        intent: if the code is an agent's SQL, the intent that would run it.
        coalition: the name of the coalition, if the node directory has several.
    """

    pattern: str
    digest: bytes
    file_lists: list[dict[str, str]]
    code_details: AssetCodeDetails
    intent: IntentDetails | None = None
    coalition: str = ""


@dataclass(slots=True)
class SigningPlan:
    """The code to sign in each coalition, with the signing context and signing identity for that coalition."""

    by_coalition: list[tuple[SigningContext, SigningIdentity, list[AssetSource]]] = field(
        default_factory=list[tuple[SigningContext, SigningIdentity, list[AssetSource]]]
    )
    notes: list[str] = field(default_factory=list[str])

    @property
    def sources(self) -> list[AssetSource]:
        return [asset_source for _, _, asset_sources in self.by_coalition for asset_source in asset_sources]


def build_forge_parameters(
    authors: Sequence[str], reviewers: Sequence[str], revision: str
) -> dict[str, Parameter]:
    """Build the fields of a record in which CI reports a code review done on a hosting platform (a forge).

    The names of authors and reviewers are personal data, so only their counts are included.

    Raises:
        ConfigError: if no authors are given, the revision is missing or invalid, or nobody but the authors reviewed the
            code.
    """
    if not (authors or reviewers or revision):
        return {}
    author_names, reviewer_names = (
        {name.strip().casefold() for name in names} - {""} for names in (authors, reviewers)
    )
    if not author_names or re.fullmatch(r"[0-9a-f]{7,64}", revision) is None:
        raise ConfigError(
            "A review recorded by CI requires --forge-author NAME and --revision with a commit hash of 7 to"
            " 64 hex digits."
        )
    if not reviewer_names - author_names:
        raise ConfigError(
            "Nothing was signed. At least one --forge-reviewer must be someone other than the authors."
        )
    return {
        "revision": revision,
        "forge_authors": len(author_names),
        "forge_reviewers": len(reviewer_names - author_names),
    }


def _has_node_directory(signing: SigningContext) -> bool:
    return signing.is_named or signing.home.config.exists()


def _is_agent_sql(intent: IntentDetails) -> bool:
    return bool(intent["body"]["run"]["orchestrator"] == ORCHESTRATOR)


def _find_selected_intent(
    signing: SigningContext, selection: CodeSelection
) -> tuple[SigningContext, IntentDetails] | None:
    """Look up the intent that the user selected by ID on the command line.

    Return the intent together with a signing context for its coalition. Return `None` unless the user passed exactly
    one argument and that argument is an intent ID.

    An argument such as `decade` could be either a hex ID prefix or an asset name. It counts as an ID only if the node
    has a matching intent.
    """
    names = selection.names
    if (
        len(names) == 1
        and _has_node_directory(signing)
        and (is_record_id(names[0]) or is_record_id_prefix(names[0]))
    ):
        if names[0].isalpha() and not any(
            row["kind"] == "intent" for row in signing.create_reader_client().find_records_by_prefix(names[0])
        ):
            return None
        record = signing.load_record(names[0], "intent")
        coalition_signing = signing.with_coalition(record.header.coalition)
        intent_details = build_intent_for_display(
            coalition_signing.create_reader_client().get_intent(record.id.hex()), record
        )
        if selection.files and _is_agent_sql(intent_details):
            intent_details["statement"] = _read_sql_statement(selection.files[0])
        return coalition_signing, intent_details
    return None


def _read_sql_statement(file: Path) -> Any:
    """Read an agent's SQL statement and its salt from a JSON file.

    Raises:
        ConfigError: if the file can't be read, or doesn't contain the SQL and its salt.
    """
    try:
        fields = msgspec.json.decode(file.read_bytes())["statement"]
        statement = msgspec.convert({**fields, "salt": bytes.fromhex(fields["salt"])}, SqlStatement)
    except (OSError, ValueError, LookupError, TypeError) as exc:
        remedy = "The requesting organization can generate this file with `comity intent show INTENT --json`."
        raise ConfigError(f"{file} can't be read or doesn't contain a SQL statement. {remedy}") from exc
    return {"salt": statement.salt.hex(), "text": statement.text}


def _find_checkout_sources(
    signing: SigningContext, selection: CodeSelection, member: str
) -> list[AssetSource]:
    """Find the source code in a checkout for each selected asset name or pattern.

    Raises:
        ConfigError: if a name is not a valid pattern, or no code produces a matching asset.
    """
    from comity.steps.evidence.sources_for_review import find_asset_sources

    domains = signing.read_member_domains() if _has_node_directory(signing) else frozenset[str]()
    patterns = [
        AssetName.from_id(
            qualify_asset_pattern("**" if name == "*" else name, member=member, domains=domains)
        )
        for name in selection.names
    ]
    writer = patterns[0].member
    if writer == "*" or any(pattern.member != writer for pattern in patterns):
        raise ConfigError(
            "All of the specified assets must belong to the same member, because a checkout contains only"
            " one member's code."
        )
    paths = sorted({pattern.unescaped_path for pattern in patterns})
    exact = [path for path in paths if "*" not in path]
    asset_sources: list[AssetSource] = []
    command_sources = [_build_command_source(selection)] if selection.command else []
    for requested_paths in filter(None, (exact, *([path] for path in paths if "*" in path))):
        for source in command_sources or find_asset_sources(
            selection.checkout, requested_paths, selection.files
        ):
            # The code may specify only the last part of the asset name, or no name at all.
            start = requested_paths[0].partition("*")[0] if requested_paths is not exact else ""
            digest = source.digest
            for name in source.assets or requested_paths:
                asset = AssetName(writer, escape_asset_name(start + name.removeprefix(start)))
                pattern = (
                    asset.id
                    if requested_paths is exact
                    else f"{writer}/{escape_asset_name(requested_paths[0])}"
                )
                code_details = {
                    "asset": asset.to_relative_name(_PLACEHOLDER_MEMBER),
                    "digest": digest.hex(),
                    "files": list(source.files),
                }
                statement_pattern = pattern if len(paths) <= PATTERNS_MAX else f"{writer}/**"
                asset_sources.append(
                    AssetSource(
                        statement_pattern, digest, source.file_lists, cast("AssetCodeDetails", code_details)
                    )
                )
    return asset_sources


def _build_command_source(selection: CodeSelection) -> CheckoutSource:
    """Measure the source code of the `comity exec` command that was passed to `--command`.

    Raises:
        ConfigError: if the command can't be parsed or its intent file can't be read.
    """
    from comity.steps.evidence.sources_for_review import CheckoutSource
    from comity.steps.exec.command_measurement import hash_source_for_review

    try:
        (file,) = selection.files
        arguments = shlex.split(selection.command)
    except ValueError:
        raise ConfigError(
            "Pass --command exactly as you would type it in a shell, and specify the command's intent file"
            " with a single --file."
        ) from None
    return CheckoutSource(str(file), (), hash_source_for_review(file, arguments), file.parent)


def _fetch_code_details(
    signing: SigningContext, asset_sources: Sequence[AssetSource], request: CodeRequest, *, keep: bool = False
) -> list[AssetSource]:
    """Add the node's information about each piece of code that was found in a checkout.

    The node is queried in batches, which leaves it time for other work.
    """
    client = signing.create_operator_client() if keep else signing.create_reader_client()
    coalition = signing.read_coalition_file().name if signing.home.has_multiple_coalitions else ""
    detailed: list[AssetSource] = []
    for batch in _iter_batches(asset_sources):
        file_lists = {
            tuple(files.items()): files for asset_source in batch for files in asset_source.file_lists
        }
        indexes = {key: index for index, key in enumerate(file_lists)}
        assets = {
            f"{asset_source.code_details['asset']} {asset_source.pattern} {number}": [
                indexes[tuple(files.items())] for files in asset_source.file_lists
            ]
            for number, asset_source in enumerate(batch)
        }
        responses = client.get_code_details(
            replace(request, sources=SourceManifest(list(file_lists.values()), assets)), keep=keep
        )
        for asset_source, code_details in zip(batch, responses, strict=True):
            detailed.append(replace(asset_source, code_details=code_details, coalition=coalition))
    # A checkout may have several candidate sources for an asset. A pending request shows which one actually runs.
    awaited = {
        asset_source.code_details["asset"]
        for asset_source in detailed
        if asset_source.code_details["is_awaited"]
    }
    return [
        asset_source
        for asset_source in detailed
        if asset_source.code_details["is_awaited"] or asset_source.code_details["asset"] not in awaited
    ]


def _iter_batches(items: Sequence[Any]) -> Iterator[Sequence[Any]]:
    return (items[first : first + SUBJECTS_MAX] for first in range(0, len(items), SUBJECTS_MAX))


def _fetch_intent_sources(
    signing: SigningContext, intent_details: IntentDetails, request: CodeRequest
) -> list[AssetSource]:
    """Fetch the node's details about the code that an intent refers to.

    If the code is an agent's SQL, each result also includes the digest for a reviewer to sign. That digest is computed
    locally, from the SQL text that is shown to the reviewer. For any other code, the digest is empty.
    """
    sql = intent_details.get("statement")
    digest = compute_sql_source_digest(SqlStatement(bytes.fromhex(sql["salt"]), sql["text"])) if sql else b""
    responses = signing.create_reader_client().get_code_details(
        replace(request, intent=intent_details["intent"])
    )
    # An agent's table needs two requests: one for its extracts and one for the table itself. One review covers both.
    pattern = f"{intent_details['member']}/**"
    return [
        AssetSource(
            pattern, digest, [], code_details, intent_details if _is_agent_sql(intent_details) else None
        )
        for code_details in responses
    ]


def _list_signing_contexts(signing: SigningContext) -> list[SigningContext]:
    return (
        [signing]
        if signing.asks or signing.home.selection_error is None
        else list_coalition_contexts(signing)
    )


def find_sources_to_show(signing: SigningContext, selection: CodeSelection) -> list[AssetSource]:
    """Find the code for the selected assets or intent, with details from each coalition that governs it."""
    if (selected_intent := _find_selected_intent(signing, selection)) is not None:
        return _fetch_intent_sources(*selected_intent, CodeRequest())
    asset_sources = _find_checkout_sources(
        signing,
        selection,
        signing.read_config().member if _has_node_directory(signing) else _PLACEHOLDER_MEMBER,
    )
    with suppress(NodeUnreachableError):
        if _has_node_directory(signing):
            sources_by_coalition = [
                _fetch_code_details(coalition_signing, asset_sources, CodeRequest())
                for coalition_signing in _list_signing_contexts(signing)
            ]
            return [
                asset_source
                for part in sources_by_coalition
                for asset_source in part
                if asset_source.code_details["is_decided_here"]
            ] or sources_by_coalition[0]
    return asset_sources


def build_signing_plan(
    signing: SigningContext, selection: CodeSelection, options: StatementOptions
) -> SigningPlan:
    """Plan which code review or authorship records to sign in each coalition, and check that they would be valid.

    If the record is to be written to a file (`--out`) and there is no node directory, only the signer's credential is
    checked.

    Raises:
        ConfigError: if the requested records would not be valid.
    """
    is_offline = options.out is not None and not _has_node_directory(signing)
    credentials = (
        [signing.load_credential(options.credential)]
        if is_offline
        else load_credentials_for_run(signing, options.credential)
    )
    _require_eligible_credential(credentials[0], options)
    holder = signing.load_holder_identity(options.key, credentials[0])
    plan = SigningPlan()
    selected_intent = _find_selected_intent(signing, selection)
    contexts = _list_signing_contexts(signing)
    intent_details = (
        selected_intent[1] if selected_intent is not None and _is_agent_sql(selected_intent[1]) else None
    )
    if selected_intent is not None and intent_details is not None:
        contexts = [selected_intent[0]]
        asset_sources = []
    else:
        if selected_intent is not None:
            assets = dict.fromkeys(group["asset"] for group in selected_intent[1]["body"]["classes"])
            selection = replace(selection, names=list(map(unescape_asset_names, assets)))
        asset_sources = _find_checkout_sources(signing, selection, holder.member)
    if is_offline:
        return SigningPlan([(signing, holder, asset_sources)])
    skipped: list[str] = []
    for coalition_signing in contexts:
        coalition_credential = next(
            (c for c in credentials if c.header.coalition == coalition_signing.read_coalition_id()), None
        )
        request = CodeRequest(
            credential=coalition_credential.id.hex() if coalition_credential is not None else "",
            claim=options.claim,
        )
        sources = _fetch_sources_to_sign(signing, coalition_signing, intent_details, asset_sources, request)
        credential_problem = (
            ""
            if coalition_credential
            else f"the signer has no credential in coalition {coalition_signing.read_coalition_file().name}"
        )
        usable: list[AssetSource] = []
        for asset_source in sources:
            if problem := credential_problem or _explain_invalid_statement(
                asset_source, credentials[0], options
            ):
                skipped.append(f"{asset_source.code_details['asset']}: {problem}")
            else:
                usable.append(asset_source)
        if coalition_credential is not None and usable:
            plan.by_coalition.append(
                (coalition_signing, switch_credential(holder, coalition_credential), usable)
            )
    exact = {
        asset_source.pattern
        for asset_source in asset_sources
        if "*" not in asset_source.pattern and selected_intent is None
    }
    if not plan.by_coalition or exact - {asset_source.pattern for asset_source in plan.sources}:
        problem = "; ".join(skipped[:8]) or "none of this node's coalitions govern these assets"
        raise ConfigError(f"Nothing was signed, because the signed statement would not be valid: {problem}")
    plan.notes = [f"Skipped {reason}" for reason in skipped]
    return plan


def _fetch_sources_to_sign(
    signing: SigningContext,
    coalition_signing: SigningContext,
    intent_details: IntentDetails | None,
    asset_sources: Sequence[AssetSource],
    request: CodeRequest,
) -> list[AssetSource]:
    """Fetch what one coalition knows about the code that is about to be signed.

    The code is that of the selected intent (`intent_details`), if there is one. Otherwise, it is the code found in the
    checkout (`asset_sources`).
    """
    sources = (
        _fetch_intent_sources(coalition_signing, intent_details, request)
        if intent_details is not None
        else _fetch_code_details(coalition_signing, asset_sources, request)
    )
    # A coalition must not learn the names of assets that it doesn't govern.
    return [
        asset_source
        for asset_source in sources
        if asset_source.code_details["is_decided_here"] or not signing.home.has_multiple_coalitions
    ]


def _require_eligible_credential(credential: SignedRecord, options: StatementOptions) -> None:
    """Raise `ConfigError` unless a credential may sign the requested code review or authorship record.

    The rules are:

    - Agents can't review code.
    - A review requires a credential that allows the `approve` action.
    - A credential for automated jobs can only report a review that took place on a code hosting platform. No other kind
      of credential can report such a review.
    """
    body = decode_credential_body(credential)
    is_ci = body.subject_kind == "automation"
    is_review = options.claim == REVIEWED
    if is_review and body.subject_kind == "agent":
        raise ConfigError(
            f"{body.subject} is an agent, and agents can't review code. Ask a person to review it."
        )
    if is_ci and not options.forge:
        raise ConfigError(
            f"{body.subject} has an automation credential, which can only report a review recorded by a code"
            " hosting platform. Run `comity code review` with --forge-author, --forge-reviewer, and"
            " --revision."
        )
    if options.forge and not is_ci:
        raise ConfigError(
            f"The --forge-* options require an automation credential, but {body.subject} doesn't have one."
        )
    if is_review and "approve" not in body.actions:
        raise ConfigError(
            f"The credential for {body.subject} doesn't allow code reviews. Issue a credential with --action"
            " approve."
        )


def _explain_invalid_statement(
    asset_source: AssetSource, credential: SignedRecord, options: StatementOptions
) -> str:
    """Explain why a review or authorship record for some code would be invalid, or return `""` if it is valid."""
    if asset_source.digest.hex() != asset_source.code_details["digest"] or not asset_source.digest:
        return "the requester's node did not provide the SQL that the request refers to"
    is_author = decode_credential_body(credential).subject in _collect_authors(asset_source, options)
    return asset_source.code_details["problem"] or (
        "the reviewer is listed as an author of this code" if is_author else ""
    )


def _collect_authors(asset_source: AssetSource, options: StatementOptions) -> frozenset[str]:
    """Return the authors to list in a code review, or an empty set if the record being signed is not a review.

    The authors are those passed to `--author`, plus everyone who has signed a record saying that they wrote the code.
    Expired authorship records count, but withdrawn ones don't.
    """
    rows = asset_source.code_details.get("statements", ())
    signed_authors = {row["by"] for row in rows if row["claim"] != REVIEWED and row["state"] != "withdrawn"}
    members = (
        get_member_id(name if name.startswith("spiffe://") else asset_source.pattern)
        for name in options.authors
    )
    listed_authors = map(qualify_subject, members, options.authors)
    return frozenset(signed_authors.union(listed_authors) if options.claim == REVIEWED else ())


def sign_and_deliver_statements(
    plan: SigningPlan, options: StatementOptions
) -> tuple[list[dict[str, Any]], list[str]]:
    """Sign the planned code review or authorship records, and publish them or write them to a file.

    Returns:
        Two lists. The first has the delivery result for each record. The second has the node's explanations for any
            records that have no effect.

    Raises:
        ConfigError: if the code has too many authors, or `--out` would have to write several records.
    """
    at = now()
    out = options.out
    signed = [
        (signing, record)
        for signing, holder, asset_sources in plan.by_coalition
        for record in _sign_statement_records(holder, asset_sources, options, at)
    ]
    if out is not None and len(signed) > 1:
        raise ConfigError(
            f"This would create {len(signed)} records, but --out can write only one. Specify fewer assets."
        )
    results: list[dict[str, Any]] = []
    for signing, record in signed:
        body = decode_expected_body(record, Observation, "a statement")
        scope = {"assets": get_asset_pattern(body), "not_after": body.not_after}
        results.append(signing.deliver(record, out, publish=out is None) | scope)
    if out is not None:
        return results, []
    problems: list[str] = []
    records = {row["record"] for row in results}
    for signing, _, asset_sources in plan.by_coalition:
        for asset_source in _fetch_code_details(
            signing,
            [asset_source for asset_source in asset_sources if asset_source.file_lists],
            CodeRequest(),
            keep=True,
        ):
            problems += [
                row["why"]
                for row in asset_source.code_details["statements"]
                if row["record"] in records and row["why"]
            ]
    return results, list(dict.fromkeys(problems))


def _sign_statement_records(
    holder: SigningIdentity, asset_sources: Sequence[AssetSource], options: StatementOptions, at: int
) -> Iterator[SignedRecord]:
    """Sign and yield code review or authorship records, separately for each asset pattern and set of authors.

    Code with different authors needs separate records, because a review lists only the authors of the code that it
    covers.
    """
    groups: dict[tuple[str, frozenset[str]], set[bytes]] = {}
    for asset_source in asset_sources:
        authors = _collect_authors(asset_source, options)
        if len(authors) > AUTHORS_MAX:
            raise ConfigError(
                f"{asset_source.code_details['asset']} has {len(authors)} authors, but a review can list at most"
                f" {AUTHORS_MAX}."
            )
        groups.setdefault((asset_source.pattern, authors), set()).add(asset_source.digest)
    for (pattern, group_authors), digests in groups.items():
        parameters = build_review_parameters(pattern, sorted(group_authors)) | options.forge
        body = Observation(NO_SALT, options.claim, not_after=at + options.days * DAY_S, parameters=parameters)
        for batch in _iter_batches(sorted(digests)):
            yield holder.create_record(
                "observation", body, at, subject=tuple(batch), outcome=OUTCOMES[options.claim]
            )


def withdraw_code_statement(
    signing: SigningContext, file_or_id: str, key: Path, credential: str, out: Path | None
) -> tuple[list[dict[str, Any]], list[str]]:
    """Withdraw a code review or authorship record, along with the records that were signed together with it.

    Returns:
        Two lists. The first has the delivery result for each withdrawal. The second has the IDs of other records,
            signed with the same key, that still apply to the code.

    Raises:
        ConfigError: if the record is not a review or authorship record signed with the given key, or has already been
            withdrawn.
    """
    record = signing.load_record(file_or_id, "observation")
    credentials = load_credentials_for_run(signing, credential)
    body = decode_expected_body(record, Observation, "a statement")
    header = record.header
    holder = signing.load_holder_identity(key, credentials[0])
    if body.claim not in OUTCOMES or header.key != holder.signer.key_id:
        raise ConfigError(
            f"{file_or_id} is not a code review or authorship record signed with this key. To list these records,"
            " run:",
            command="comity code list",
        )
    digests = {digest.hex() for digest in header.subject}
    remaining_ids = list[str]()
    signed: list[tuple[SigningContext, SignedRecord, Sequence[str]]] = []
    for coalition_signing in _list_signing_contexts(signing):
        rows = coalition_signing.create_reader_client().list_code_statements()
        own_rows = [row for row in rows if (row["key"], row["claim"]) == (header.key.hex(), body.claim)]
        signed_together = {
            row["record"]: row
            for row in own_rows
            if (row["at"], row["assets"]) == (header.at, get_asset_pattern(body))
        }
        credential_by_record = {
            record_id: row["credential"]
            for record_id, row in signed_together.items()
            if row["state"] != "withdrawn"
        }
        if (
            coalition_signing.read_coalition_id() == header.coalition
            and record.id.hex() not in signed_together
        ):
            credential_by_record[record.id.hex()] = (header.authority or b"").hex()
        others = (
            row for row in own_rows if row["record"] not in signed_together and row["state"] == "counts"
        )
        remaining_ids += [row["record"] for row in others if not digests.isdisjoint(row["digests"])]
        for batch in _iter_batches(list(credential_by_record)):
            coalition_credential = next(
                (c for c in credentials if c.header.coalition == coalition_signing.read_coalition_id()), None
            )
            signer = switch_credential(
                holder,
                coalition_credential or coalition_signing.load_credential(credential_by_record[batch[0]]),
            )
            signed.append((coalition_signing, sign_withdrawal(signer, *batch), batch))
    if not signed:
        raise ConfigError(f"{file_or_id} has already been withdrawn.")
    if out is not None and len(signed) > 1:
        raise ConfigError(
            f"This withdrawal needs {len(signed)} records, but --out can write only one. Omit --out."
        )
    return [
        record_signing.deliver(r, out, publish=out is None) | {"withdrawn": ids}
        for record_signing, r, ids in signed
    ], remaining_ids
