"""Finds the code for `comity code review`, `author` and `show`, asks the node, and signs or withdraws statements.

A signature covers only digests that were computed here: from a checkout, or from the SQL that is shown.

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
"""Names that get statements of their own. More share the pattern `**`, because an ask relies on few records."""
_ANYBODY: Final = "checkout.invalid"
"""Stands for the member if there is no node directory."""


@dataclass(frozen=True, slots=True)
class CodeSelection:
    """The arguments and options of a command that name code."""

    names: list[str]
    checkout: Path
    files: list[Path]
    command: str = ""


@dataclass(frozen=True, slots=True)
class StatementOptions:
    """The options of a command that signs. `forge` has what CI says that its forge recorded."""

    claim: Literal["reviewed", "authored"]
    key: Path
    credential: str
    days: int
    authors: tuple[str, ...] = ()
    forge: dict[str, Parameter] = field(default_factory=dict[str, Parameter])
    out: Path | None = None


@dataclass(frozen=True, slots=True)
class AssetSource:
    """One source of one asset.

    Attributes:
        pattern: the assets for which a statement is to hold.
        look: the node's answer. Without a node it has only the asset, the digest and the files.
        asked: the intent, if the code is an agent's SQL.
        coalition: the name of the coalition, if the home has several.
    """

    pattern: str
    digest: bytes
    lists: list[dict[str, str]]
    look: AssetCodeDetails
    asked: IntentDetails | None = None
    coalition: str = ""


@dataclass(slots=True)
class SigningPlan:
    """The code to sign in each coalition, with its home and its signer."""

    parts: list[tuple[SigningContext, SigningIdentity, list[AssetSource]]] = field(
        default_factory=list[tuple[SigningContext, SigningIdentity, list[AssetSource]]]
    )
    notes: list[str] = field(default_factory=list[str])

    @property
    def sources(self) -> list[AssetSource]:
        return [piece for _, _, pieces in self.parts for piece in pieces]


def build_forge_parameters(
    authors: Sequence[str], reviewers: Sequence[str], revision: str
) -> dict[str, Parameter]:
    """The parameters by which CI says what its forge recorded. Names are personal data, so they are only counted.

    Raises:
        ConfigError: a part is missing, or no reviewer differs from the authors.
    """
    if not (authors or reviewers or revision):
        return {}
    wrote, read = ({name.strip().casefold() for name in names} - {""} for names in (authors, reviewers))
    if not wrote or re.fullmatch(r"[0-9a-f]{7,64}", revision) is None:
        raise ConfigError(
            "A review recorded by CI requires --forge-author NAME and --revision with a commit hash of 7 to"
            " 64 hex digits."
        )
    if not read - wrote:
        raise ConfigError(
            "Nothing was signed. At least one --forge-reviewer must be someone other than the authors."
        )
    return {"revision": revision, "forge_authors": len(wrote), "forge_reviewers": len(read - wrote)}


def _has_node_directory(hand: SigningContext) -> bool:
    return hand.is_named or hand.home.config.exists()


def _is_agent_sql(intent: IntentDetails) -> bool:
    return bool(intent["body"]["run"]["orchestrator"] == ORCHESTRATOR)


def _find_selected_intent(
    hand: SigningContext, chosen: CodeSelection
) -> tuple[SigningContext, IntentDetails] | None:
    """The intent that the only name stands for, with the home for its coalition. `decade` may also be an asset."""
    names = chosen.names
    if (
        len(names) == 1
        and _has_node_directory(hand)
        and (is_record_id(names[0]) or is_record_id_prefix(names[0]))
    ):
        if names[0].isalpha() and not any(
            row["kind"] == "intent" for row in hand.create_reader_client().find_records_by_prefix(names[0])
        ):
            return None
        record = hand.load_record(names[0], "intent")
        within = hand.with_coalition(record.header.coalition)
        asked = build_intent_for_display(within.create_reader_client().get_intent(record.id.hex()), record)
        if chosen.files and _is_agent_sql(asked):
            asked["statement"] = _read_sql_statement(chosen.files[0])
        return within, asked
    return None


def _read_sql_statement(file: Path) -> Any:
    """Raises: ConfigError: the file does not have an agent's SQL with its salt."""
    try:
        fields = msgspec.json.decode(file.read_bytes())["statement"]
        statement = msgspec.convert({**fields, "salt": bytes.fromhex(fields["salt"])}, SqlStatement)
    except (OSError, ValueError, LookupError, TypeError) as exc:
        cure = "The requesting organization can generate this file with `comity intent show INTENT --json`."
        raise ConfigError(f"{file} can't be read or doesn't contain a SQL statement. {cure}") from exc
    return {"salt": statement.salt.hex(), "text": statement.text}


def _find_checkout_sources(hand: SigningContext, chosen: CodeSelection, member: str) -> list[AssetSource]:
    """The sources that a checkout has for each name.

    Raises:
        ConfigError: a name is no pattern, or no code makes such an asset.
    """
    from comity.steps.evidence.sources_for_review import find_asset_sources

    domains = hand.read_member_domains() if _has_node_directory(hand) else frozenset[str]()
    patterns = [
        AssetName.from_id(
            qualify_asset_pattern("**" if name == "*" else name, member=member, domains=domains)
        )
        for name in chosen.names
    ]
    writer = patterns[0].member
    if writer == "*" or any(pattern.member != writer for pattern in patterns):
        raise ConfigError(
            "All of the specified assets must belong to the same member, because a checkout contains only"
            " one member's code."
        )
    paths = sorted({pattern.unescaped_path for pattern in patterns})
    exact = [path for path in paths if "*" not in path]
    pieces: list[AssetSource] = []
    of_command = [_build_command_source(chosen)] if chosen.command else []
    for wanted in filter(None, (exact, *([path] for path in paths if "*" in path))):
        for source in of_command or find_asset_sources(chosen.checkout, wanted, chosen.files):
            # The code may give only the end of a name, or none.
            start, digest = wanted[0].partition("*")[0] if wanted is not exact else "", source.digest
            for name in source.assets or wanted:
                asset = AssetName(writer, escape_asset_name(start + name.removeprefix(start)))
                pattern = asset.id if wanted is exact else f"{writer}/{escape_asset_name(wanted[0])}"
                look = {
                    "asset": asset.to_relative_name(_ANYBODY),
                    "digest": digest.hex(),
                    "files": list(source.files),
                }
                held_for = pattern if len(paths) <= PATTERNS_MAX else f"{writer}/**"
                pieces.append(AssetSource(held_for, digest, source.lists, cast("AssetCodeDetails", look)))
    return pieces


def _build_command_source(chosen: CodeSelection) -> CheckoutSource:
    """Raises: ConfigError: the command of `comity exec` or its intent file cannot be read."""
    from comity.steps.evidence.sources_for_review import CheckoutSource
    from comity.steps.exec.command_measurement import hash_source_for_review

    try:
        (file,), words = chosen.files, shlex.split(chosen.command)
    except ValueError:
        raise ConfigError(
            "Pass --command exactly as you would type it in a shell, and specify the command's intent file"
            " with a single --file."
        ) from None
    return CheckoutSource(str(file), (), hash_source_for_review(file, words), file.parent)


def _fetch_code_details(
    hand: SigningContext, pieces: Sequence[AssetSource], form: CodeRequest, *, keep: bool = False
) -> list[AssetSource]:
    """The pieces of a checkout with the node's answers, in portions that leave the node time for other work."""
    client = hand.create_operator_client() if keep else hand.create_reader_client()
    coalition = hand.read_coalition_file().name if hand.home.has_multiple_coalitions else ""
    answered: list[AssetSource] = []
    for portion in _iter_batches(pieces):
        lists = {tuple(files.items()): files for piece in portion for files in piece.lists}
        places = {key: place for place, key in enumerate(lists)}
        assets = {
            f"{piece.look['asset']} {piece.pattern} {number}": [
                places[tuple(files.items())] for files in piece.lists
            ]
            for number, piece in enumerate(portion)
        }
        looks = client.get_code_details(
            replace(form, sources=SourceManifest(list(lists.values()), assets)), keep=keep
        )
        for piece, look in zip(portion, looks, strict=True):
            answered.append(replace(piece, look=look, coalition=coalition))
    # A checkout may have several candidates for an asset. A waiting request says which of them runs.
    awaited = {piece.look["asset"] for piece in answered if piece.look["is_awaited"]}
    return [piece for piece in answered if piece.look["is_awaited"] or piece.look["asset"] not in awaited]


def _iter_batches(items: Sequence[Any]) -> Iterator[Sequence[Any]]:
    return (items[first : first + SUBJECTS_MAX] for first in range(0, len(items), SUBJECTS_MAX))


def _fetch_intent_sources(hand: SigningContext, asked: IntentDetails, form: CodeRequest) -> list[AssetSource]:
    """The code that an intent names. Only an agent's SQL, as it is shown, gives a digest to sign."""
    sql = asked.get("statement")
    digest = compute_sql_source_digest(SqlStatement(bytes.fromhex(sql["salt"]), sql["text"])) if sql else b""
    looks = hand.create_reader_client().get_code_details(replace(form, intent=asked["intent"]))
    # An agent's table takes two requests, for its extracts and for itself. One review covers both.
    pattern = f"{asked['member']}/**"
    return [AssetSource(pattern, digest, [], look, asked if _is_agent_sql(asked) else None) for look in looks]


def _list_signing_contexts(hand: SigningContext) -> list[SigningContext]:
    return [hand] if hand.asks or hand.home.undecided is None else list_coalition_contexts(hand)


def find_sources_to_show(hand: SigningContext, chosen: CodeSelection) -> list[AssetSource]:
    """The code that some names stand for, in each coalition that decides on it."""
    if (named := _find_selected_intent(hand, chosen)) is not None:
        return _fetch_intent_sources(*named, CodeRequest())
    pieces = _find_checkout_sources(
        hand, chosen, hand.read_config().member if _has_node_directory(hand) else _ANYBODY
    )
    with suppress(NodeUnreachableError):
        if _has_node_directory(hand):
            known = [
                _fetch_code_details(within, pieces, CodeRequest()) for within in _list_signing_contexts(hand)
            ]
            return [piece for part in known for piece in part if piece.look["is_decided_here"]] or known[0]
    return pieces


def build_signing_plan(hand: SigningContext, chosen: CodeSelection, signing: StatementOptions) -> SigningPlan:
    """The code to sign. With `--out` and without a node directory, nothing but the credential is checked.

    Raises:
        ConfigError: the statement would not count.
    """
    is_offline = signing.out is not None and not _has_node_directory(hand)
    held = (
        [hand.load_credential(signing.credential)]
        if is_offline
        else load_credentials_for_run(hand, signing.credential)
    )
    _require_eligible_credential(held[0], signing)
    holder, plan = hand.load_holder_identity(signing.key, held[0]), SigningPlan()
    named, hands = _find_selected_intent(hand, chosen), _list_signing_contexts(hand)
    asked = named[1] if named is not None and _is_agent_sql(named[1]) else None
    if named is not None and asked is not None:
        hands, pieces = [named[0]], []
    else:
        if named is not None:
            assets = dict.fromkeys(group["asset"] for group in named[1]["body"]["classes"])
            chosen = replace(chosen, names=list(map(unescape_asset_names, assets)))
        pieces = _find_checkout_sources(hand, chosen, holder.member)
    if is_offline:
        return SigningPlan([(hand, holder, pieces)])
    refused: list[str] = []
    for coalition_hand in hands:
        own = next((c for c in held if c.header.coalition == coalition_hand.read_coalition_id()), None)
        form = CodeRequest(credential=own.id.hex() if own is not None else "", claim=signing.claim)
        sources = (
            _fetch_intent_sources(coalition_hand, asked, form)
            if asked is not None
            else _fetch_code_details(coalition_hand, pieces, form)
        )
        # A coalition must not learn the names of assets that it has no say on.
        sources = [
            piece
            for piece in sources
            if piece.look["is_decided_here"] or not hand.home.has_multiple_coalitions
        ]
        lacks = (
            ""
            if own
            else f"the signer has no credential in coalition {coalition_hand.read_coalition_file().name}"
        )
        usable: list[AssetSource] = []
        for piece in sources:
            if why := lacks or _explain_invalid_statement(piece, held[0], signing):
                refused.append(f"{piece.look['asset']}: {why}")
            else:
                usable.append(piece)
        if own is not None and usable:
            plan.parts.append((coalition_hand, switch_credential(holder, own), usable))
    exact = {piece.pattern for piece in pieces if "*" not in piece.pattern and named is None}
    if not plan.parts or exact - {piece.pattern for piece in plan.sources}:
        why = "; ".join(refused[:8]) or "none of this node's coalitions govern these assets"
        raise ConfigError(f"Nothing was signed, because the signed statement would not be valid: {why}")
    plan.notes = [f"Skipped {reason}" for reason in refused]
    return plan


def _require_eligible_credential(credential: SignedRecord, signing: StatementOptions) -> None:
    """Agents never review. Only automation states what a forge recorded, and it must. A review needs `approve`."""
    body = decode_credential_body(credential)
    is_ci, is_review = body.subject_kind == "automation", signing.claim == REVIEWED
    if is_review and body.subject_kind == "agent":
        raise ConfigError(
            f"{body.subject} is an agent, and agents can't review code. Ask a person to review it."
        )
    if is_ci and not signing.forge:
        raise ConfigError(
            f"{body.subject} has an automation credential, which can only report a review recorded by a code"
            " hosting platform. Run `comity code review` with --forge-author, --forge-reviewer, and"
            " --revision."
        )
    if signing.forge and not is_ci:
        raise ConfigError(
            f"The --forge-* options require an automation credential, but {body.subject} doesn't have one."
        )
    if is_review and "approve" not in body.actions:
        raise ConfigError(
            f"The credential for {body.subject} doesn't allow code reviews. Issue a credential with --action"
            " approve."
        )


def _explain_invalid_statement(
    piece: AssetSource, credential: SignedRecord, signing: StatementOptions
) -> str:
    """The reason why a statement about a piece would not count; empty if it would."""
    if piece.digest.hex() != piece.look["digest"] or not piece.digest:
        return "the requester's node did not provide the SQL that the request refers to"
    is_author = decode_credential_body(credential).subject in _collect_authors(piece, signing)
    return piece.look["problem"] or ("the reviewer is listed as an author of this code" if is_author else "")


def _collect_authors(piece: AssetSource, signing: StatementOptions) -> frozenset[str]:
    """The authors that a review names: `--author`, and all who have signed, also if their statement has ended."""
    rows = piece.look.get("statements", ())
    signed = {row["by"] for row in rows if row["claim"] != REVIEWED and row["state"] != "withdrawn"}
    members = (
        get_member_id(name if name.startswith("spiffe://") else piece.pattern) for name in signing.authors
    )
    named = map(qualify_subject, members, signing.authors)
    return frozenset(signed.union(named) if signing.claim == REVIEWED else ())


def sign_and_deliver_statements(
    plan: SigningPlan, signing: StatementOptions
) -> tuple[list[dict[str, Any]], list[str]]:
    """Sign and deliver the statements of a plan. Returns what was done, and the reasons why it does not help.

    Raises:
        ConfigError: the code has too many authors, or `--out` would have to write several records.
    """
    at, out = now(), signing.out
    signed = [
        (hand, record)
        for hand, holder, pieces in plan.parts
        for record in _sign_statement_records(holder, pieces, signing, at)
    ]
    if out is not None and len(signed) > 1:
        raise ConfigError(
            f"This would create {len(signed)} records, but --out can write only one. Specify fewer assets."
        )
    done: list[dict[str, Any]] = []
    for hand, record in signed:
        body = decode_expected_body(record, Observation, "a statement")
        scope = {"assets": get_asset_pattern(body), "not_after": body.not_after}
        done.append(hand.deliver(record, out, publish=out is None) | scope)
    if out is not None:
        return done, []
    problems: list[str] = []
    records = {row["record"] for row in done}
    for hand, _, pieces in plan.parts:
        for piece in _fetch_code_details(
            hand, [piece for piece in pieces if piece.lists], CodeRequest(), keep=True
        ):
            problems += [
                row["why"] for row in piece.look["statements"] if row["record"] in records and row["why"]
            ]
    return done, list(dict.fromkeys(problems))


def _sign_statement_records(
    holder: SigningIdentity, pieces: Sequence[AssetSource], signing: StatementOptions, at: int
) -> Iterator[SignedRecord]:
    """A record for each pattern and each set of authors, because a review names only the authors of its code."""
    groups: dict[tuple[str, frozenset[str]], set[bytes]] = {}
    for piece in pieces:
        authors = _collect_authors(piece, signing)
        if len(authors) > AUTHORS_MAX:
            raise ConfigError(
                f"{piece.look['asset']} has {len(authors)} authors, but a review can list at most"
                f" {AUTHORS_MAX}."
            )
        groups.setdefault((piece.pattern, authors), set()).add(piece.digest)
    for (pattern, named), digests in groups.items():
        parameters = build_review_parameters(pattern, sorted(named)) | signing.forge
        body = Observation(NO_SALT, signing.claim, not_after=at + signing.days * DAY_S, parameters=parameters)
        for some in _iter_batches(sorted(digests)):
            yield holder.create_record(
                "observation", body, at, subject=tuple(some), outcome=OUTCOMES[signing.claim]
            )


def withdraw_code_statement(
    hand: SigningContext, named: str, key: Path, credential: str, out: Path | None
) -> tuple[list[dict[str, Any]], list[str]]:
    """Withdraw a statement and those that were signed with it. Also returns the key's other statements on that code.

    Raises:
        ConfigError: the record is no statement of this key that is left to withdraw.
    """
    record, held = hand.load_record(named, "observation"), load_credentials_for_run(hand, credential)
    body, header = decode_expected_body(record, Observation, "a statement"), record.header
    holder = hand.load_holder_identity(key, held[0])
    if body.claim not in OUTCOMES or header.key != holder.signer.key_id:
        raise ConfigError(
            f"{named} is not a code review or authorship record signed with this key. To list these records,"
            " run:",
            command="comity code list",
        )
    digests, left = {digest.hex() for digest in header.subject}, list[str]()
    signed: list[tuple[SigningContext, SignedRecord, Sequence[str]]] = []
    for coalition_hand in _list_signing_contexts(hand):
        rows = coalition_hand.create_reader_client().list_code_statements()
        mine = [row for row in rows if (row["key"], row["claim"]) == (header.key.hex(), body.claim)]
        same = {
            row["record"]: row
            for row in mine
            if (row["at"], row["assets"]) == (header.at, get_asset_pattern(body))
        }
        under = {
            record_id: row["credential"] for record_id, row in same.items() if row["state"] != "withdrawn"
        }
        if coalition_hand.read_coalition_id() == header.coalition and record.id.hex() not in same:
            under[record.id.hex()] = (header.authority or b"").hex()
        others = (row for row in mine if row["record"] not in same and row["state"] == "counts")
        left += [row["record"] for row in others if not digests.isdisjoint(row["digests"])]
        for portion in _iter_batches(list(under)):
            own = next((c for c in held if c.header.coalition == coalition_hand.read_coalition_id()), None)
            signer = switch_credential(holder, own or coalition_hand.load_credential(under[portion[0]]))
            signed.append((coalition_hand, sign_withdrawal(signer, *portion), portion))
    if not signed:
        raise ConfigError(f"{named} has already been withdrawn.")
    if out is not None and len(signed) > 1:
        raise ConfigError(
            f"This withdrawal needs {len(signed)} records, but --out can write only one. Omit --out."
        )
    return [at.deliver(r, out, publish=out is None) | {"withdrawn": ids} for at, r, ids in signed], left
