"""The invitee's side of `comity coalition join CODE`.

The command connects to the inviter with retries, validates and signs the draft, and waits for it to take effect.

Spec: docs/spec/invitations.md section 4.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import starmap
from typing import Final

import msgspec
import trio

from comity.attestation.authority.authoring import SigningIdentity
from comity.attestation.authority.signing import compute_key_id
from comity.attestation.bundles.engine_ids import ENGINES, NEWEST_EDITION
from comity.attestation.bundles.roots import compute_roots_fingerprint
from comity.gossip.invitees import InviteeRequestError, derive_invitee_key
from comity.gossip.transport import ConnectionFault
from comity.node.cli.membership import invitation_steps as steps
from comity.node.cli.membership.coalition_output import (
    RULE_WARNINGS_MAX,
    print_coalition_warnings,
    print_epoch_rules,
)
from comity.node.cli.membership.draft_consequences import describe_newly_shared_assets
from comity.node.cli.terminal.formatting import format_time
from comity.node.cli.terminal.options import SigningOptions
from comity.node.cli.terminal.output import Console, print_warnings
from comity.node.cli.terminal.progress import ProgressLine, show_progress
from comity.node.client.problems import RequestRefusedError
from comity.node.coalition.cards import Card
from comity.node.coalition.coalition_file import CoalitionFile, parse_coalition_file
from comity.node.coalition.epoch_signing import decode_epoch, find_node_certificate, sign_draft
from comity.node.coalition.epoch_view import (
    get_epoch_policies,
    get_epoch_taxonomy,
    list_missing_policy_records,
    summarize_epoch,
)
from comity.node.coalition.fault_tolerance import describe_pooling_availability
from comity.node.coalition.file_verification import verify_coalition_file
from comity.node.coalition.invitation_code import InvitationCode, derive_transport_seed, parse_invitation_code
from comity.node.coalition.invitation_fingerprint import compute_founders_fingerprint
from comity.node.coalition.invitation_messages import (
    Founders,
    InvitationFolder,
    InvitationOffer,
    InviteeRequest,
    InviterResponse,
    SignedCard,
    SignedDraftState,
    decode_invitation_message,
)
from comity.node.coalition.invitations import PENDING_S_MAX
from comity.node.coalition.memberships import list_memberships, require_unique_coalition_name
from comity.node.coalition.name_warnings import check_epoch_policies, lint_epoch_rules
from comity.node.coalition.rule_parameters import describe_unknown_parameters
from comity.node.node_dir.peer_proxy import build_peer_connector
from comity.node.signing.context import SigningContext, now
from comity.protocol.errors import ComityError, ConfigError
from comity.protocol.serialization.envelope import SignedRecord

REQUEST_TIMEOUT_S: Final = 60.0
"""The timeout for a single request. A response can be as large as 4 MiB."""
PAUSE_S_MAX: Final = 3.0
"""The maximum pause between requests. The pause grows with the total wait, which can last for days."""
_JOIN_BY_FILE_HINT: Final = (
    " Once all members have signed, you can also join using any member's coalition.toml."
)
_GATHERED_STAGE: Final = "gathered"
"""A pseudo-stage for `wait_for_stage`. A response that lists all founding members matches it, whatever stage the
response itself reports.
"""
_NEW_CODE_HINT: Final = "Ask the inviter for a new code."
_RESUME_HINT: Final = (
    "You have signed, and other members haven't yet. If you interrupt this command, you can resume later by running"
    " it with the same code."
)


def join_by_code(
    at: SigningOptions, text: str, expect_key: str, expect_fingerprint: str | None, automation: str
) -> None:
    """Join a coalition with an invitation code: fetch, show, and sign the draft, and wait for it to take effect."""
    code = parse_invitation_code(text)
    signing = at.load_signing_context()
    signing.require_node_directory()
    _require_applicable_code(code, signing, expect_fingerprint)
    key = derive_invitee_key(derive_transport_seed(code.secret))
    folder = InvitationFolder.from_key(signing.home, key)
    client = _InviterClient(at, signing, code)
    signed = folder.read(SignedDraftState)
    if signed is None:
        if now() >= code.until:
            raise _build_expired_error(code)
        signed = _review_and_sign_draft(
            client, key + code.host_key, expect_key, expect_fingerprint, automation
        )
        folder.create()
        folder.write(signed)
    for membership in list_memberships(signing.home):
        if any(epoch.id == signed.draft for epoch in membership.file.epochs):
            message = f"This node has already used the code to join {membership.file.name}."
            raise RequestRefusedError(
                "invitation_used", message, hint="To see your coalitions, run: comity coalition list"
            )
    file = parse_coalition_file(client.wait_for_stage("admitted", signed.request).file, "the inviter's file")
    if all(epoch.id != signed.draft for epoch in file.epochs):
        raise ConfigError(
            "The inviter sent a different coalition from the one you signed, so you have not joined it."
        )
    join_result = steps.join_with_file(
        signing, replace(file, name=decode_epoch(file.epochs[-1]).coalition_name)
    )
    client.send_final_status(msgspec.structs.replace(signed.request, ended="joined"))
    steps.finish_joining(at, signing, join_result, automation)


def _require_applicable_code(
    code: InvitationCode, signing: SigningContext, expect_fingerprint: str | None
) -> None:
    if code.founder is None:
        if expect_fingerprint is not None:
            raise ConfigError(
                "--fingerprint does not apply to this invitation, because the code already includes the"
                " fingerprint. Pass the inviter's key with --expect-key instead."
            )
    elif code.founder != signing.read_config().member:
        raise RequestRefusedError(
            "code_wrong",
            f"This code was issued for {code.founder}, but your organization is {signing.read_config().member}.",
            hint="Ask the inviter for your own code. This attempt did not use up the code.",
        )


def _build_expired_error(code: InvitationCode) -> RequestRefusedError:
    return RequestRefusedError(
        "invitation_expired",
        f"The invitation code expired at {format_time(code.until)}.",
        hint=_NEW_CODE_HINT,
    )


def _review_and_sign_draft(
    client: _InviterClient, context: bytes, expect_key: str, expect_fingerprint: str | None, automation: str
) -> SignedDraftState:
    """Send this organization's card to the inviter, confirm the keys, and sign the inviter's draft epoch.

    The organization keys are confirmed either interactively by the user, or against `--expect-key` or `--fingerprint`.
    """
    at = client.at
    signing = client.signing
    code = client.code
    expected_key = "" if code.founder else steps.parse_expected_key(at, expect_key)
    expected = steps.parse_expected_fingerprint(at, expect_fingerprint, expect_key) if code.founder else None
    identity = signing.load_organization_identity(at.organization_key, None)
    own_card = steps.build_own_card(signing, identity.signer.public_key, code.addresses)
    if own_card.transport_key == code.host_key:
        raise ConfigError(
            "This code was created by your own node. Send it to the organization that you want to invite."
        )
    request = InviteeRequest(SignedCard.from_card(own_card, identity.signer, context), edition=NEWEST_EDITION)
    compared_fingerprint = None
    if code.founder:
        steps.print_unless_json(
            at,
            "Keep this command running. Once all founding members have connected, it will show a"
            " fingerprint to compare.",
        )
        compared_fingerprint = _verify_and_print_founders(
            at, client.wait_for_stage(_GATHERED_STAGE, request).founders, own_card
        )
    else:
        steps.print_unless_json(
            at,
            "Read your organization key to the inviter:",
            steps.format_key_line(own_card.member, own_card.organization_key),
        )
    inviter, file, draft = _validate_offered_draft(
        client.wait_for_stage("offered", request).offer, code, context, own_card, compared_fingerprint
    )
    try:
        require_unique_coalition_name(signing.home, file)
    except ComityError:
        # Retrying with this code can never succeed, so notify the inviter to stop waiting.
        client.send_final_status(InviteeRequest(request.newcomer, ended="declined"))
        raise
    steps.list_issuable_classes(own_card.member, get_epoch_taxonomy(file, draft), automation)
    if not at.as_json:
        _print_offered_draft(Console(), inviter, own_card, file, draft)
    else:
        for policy in get_epoch_policies(file, draft).values():
            print_warnings(describe_unknown_parameters(policy.rules), strict=False)
    print_warnings(describe_newly_shared_assets(signing, file), strict=False)
    question = "do you want to sign this member list and these rules"
    try:
        if compared_fingerprint is None:
            steps.confirm_partner_key(at, own_card, inviter, expected_key, question)
        else:
            steps.confirm_fingerprint(compared_fingerprint, expected, question)
    except RequestRefusedError:
        client.send_final_status(InviteeRequest(request.newcomer, ended="declined"))
        raise
    return SignedDraftState(draft.id, _build_signed_request(request, file, identity, own_card))


def _verify_and_print_founders(at: SigningOptions, founders: Founders, own_card: Card) -> bytes:
    """Check that the invitee is among a new coalition's founders, then print them and return their fingerprint.

    The list of founders must include the invitee's own key. When the invitee reads the fingerprint aloud, the other
    founders take that as confirmation that the listed key is correct. The fingerprint must therefore never be shown if
    the invitee's key is missing.
    """
    if own_card.to_member_entry().to_member() not in founders.members:
        raise ConfigError(
            "Nothing was signed, because the inviter's list of founding members does not include"
            f" {own_card.member} with your key. Tell the inviter that someone may have replaced the code."
        )
    return steps.print_founders(at, founders.members)


def _build_signed_request(
    request: InviteeRequest, file: CoalitionFile, identity: SigningIdentity, own_card: Card
) -> InviteeRequest:
    # Only members of the previous epoch are limited to signing one draft. The invitee therefore doesn't record this
    # signature, and can be invited again.
    file = sign_draft(file, identity, own_card, now())
    newest = file.latest_epoch_or_draft
    certificate = find_node_certificate(file.records, own_card.node, own_card.node_key)
    if newest is None or certificate is None:
        raise ConfigError("The draft was not signed.")
    signature = next(entry.value for entry in newest.signatures if entry.key == identity.signer.key_id)
    return InviteeRequest(request.newcomer, signature, certificate.to_bytes())


def _validate_offered_draft(
    offer: InvitationOffer | None,
    code: InvitationCode,
    context: bytes,
    own_card: Card,
    compared_fingerprint: bytes | None = None,
) -> tuple[Card, CoalitionFile, SignedRecord]:
    """Validate the draft epoch that an inviter sent to this organization.

    Returns the inviter's card, the coalition file, and the draft, all of which must be consistent with the invitation
    code. The draft must also list this organization exactly as this organization's own card describes it.
    """
    file = parse_coalition_file(offer.file, "the inviter's file") if offer else None
    if offer is None or file is None or file.draft is None:
        raise ConfigError("The inviter did not send a draft.")
    draft = file.draft
    body = decode_epoch(file.draft)
    inviter = offer.inviter.verify(context + draft.id)
    key = inviter.organization_key
    if file.epochs:
        verify_coalition_file(replace(file, draft=None))
    pins = [compute_roots_fingerprint(file.build_roots(number)) for number in range(len(file.epochs))] or [
        compute_key_id(key)
    ]
    keys = [k for member in body.members if member.id == inviter.member for k in member.keys]
    is_author = (draft.header.member, draft.header.key) == (inviter.member, compute_key_id(key))
    if compared_fingerprint is None:
        founders = {member.id for member in body.members}
        founders_match = bool(file.epochs) or founders <= {own_card.member, inviter.member}
    else:
        founders_match = compute_founders_fingerprint(body.members) == compared_fingerprint
    is_pinned = any(pin.startswith(code.fingerprint) for pin in pins)
    problems = {
        "its founding members differ from those whose keys you are comparing": not founders_match,
        "the code is for a new coalition, but this coalition already exists": code.founder and file.epochs,
        "it does not match the fingerprint in the code": not is_pinned,
        f"it was not drafted by {inviter.member}": not is_author or key not in keys,
        f"{inviter.member} is not a member with the key it presented": file.epochs
        and key not in file.get_member_keys(inviter.member),
        f"it does not list {own_card.member} with the details from your card": own_card.to_member_entry().to_member()
        not in body.members,
        f"{own_card.member} is already a member": own_card.member in file.current_members,
        "some of its rules are missing": list_missing_policy_records(file, draft),
        "it requires a different version of Comity": not any(engine in ENGINES for engine in body.engines),
    }
    if problem := next((text for text, applies in problems.items() if applies), ""):
        raise ConfigError(f"The inviter's draft was not signed, because {problem}.")
    return inviter, replace(file, name=body.coalition_name), draft


def _print_offered_draft(
    out: Console, inviter: Card, own_card: Card, file: CoalitionFile, draft: SignedRecord
) -> None:
    out.print(
        f"{inviter.member} has invited you to {'join' if file.epochs else 'create'} the coalition"
        f" {file.name}."
    )
    members = decode_epoch(draft).members
    keys = [(member.id, key) for member in members for key in member.keys]
    if out.is_brief and set(keys) == {(card.member, card.organization_key) for card in (inviter, own_card)}:
        # The user is about to compare these two keys, or their fingerprint.
        out.print(f"Members: {', '.join(member.id for member in members)}")
    else:
        out.print("Members and their organization keys:", *starmap(steps.format_key_line, keys))
    print_epoch_rules(out, summarize_epoch(file, draft), full=True)
    if any(policy.tables for policy in get_epoch_policies(file, draft).values()):
        out.print(describe_pooling_availability(len(decode_epoch(draft).members), decode_epoch(draft).quorum))
    print_coalition_warnings(out, check_epoch_policies(file))
    print_coalition_warnings(out, lint_epoch_rules(file), RULE_WARNINGS_MAX)


@dataclass
class _InviterClient:
    """A client that an invitee uses to send requests to the inviter's node.

    If the node becomes unreachable after it has responded once, the client waits for it instead of failing.
    """

    at: SigningOptions
    signing: SigningContext
    code: InvitationCode
    has_responded: bool = False

    def wait_for_stage(self, stage: str, request: InviteeRequest) -> InviterResponse:
        """Repeat a request until the invitation reaches `stage`, and return the response.

        Raises:
            `RequestRefusedError`: if the invitation is no longer open, or if the node is unreachable on the first
                attempt.
        """
        with show_progress("Connecting to the inviter", as_json=self.at.as_json) as progress:
            return trio.run(self._poll_until_stage, stage, request, progress)

    def send_final_status(self, request: InviteeRequest) -> None:
        """Notify the inviter that the invitee has joined or declined.

        If the inviter's node doesn't respond, the invitation is left to expire there.
        """
        with suppress(RequestRefusedError, ConfigError):
            trio.run(
                replace(self, has_responded=False)._poll_until_stage,  # noqa: SLF001  a copy of self
                "",
                request,
                ProgressLine("", None),
            )

    async def _poll_until_stage(
        self, stage: str, request: InviteeRequest, progress: ProgressLine
    ) -> InviterResponse:
        from comity.gossip.libp2p_invitees import connect_to_inviter

        code = self.code
        started_at = trio.current_time()
        is_warned = False
        needs_resume_hint = bool(request.signature) and not self.at.as_json
        proxy = build_peer_connector(self.signing.home.path, self.signing.read_config())
        while now() < code.until + (PENDING_S_MAX if request.signature else 0):
            try:
                async with connect_to_inviter(
                    derive_transport_seed(code.secret), code.host_key, code.addresses, code.via_key, proxy
                ) as send_request:
                    while True:
                        reply = await send_request(
                            msgspec.msgpack.encode(request), timeout_s=REQUEST_TIMEOUT_S
                        )
                        response = decode_invitation_message(reply, InviterResponse)
                        self.has_responded = True
                        if stage in (
                            "",
                            response.stage,
                            _GATHERED_STAGE if response.founders.members else "",
                        ):
                            return response
                        progress.update(f"Waiting for {self._describe_pending_parties(response)}")
                        if needs_resume_hint and response.missing:
                            progress.print_above(_RESUME_HINT)
                            needs_resume_hint = False
                        await trio.sleep(min((trio.current_time() - started_at) / 10, PAUSE_S_MAX))
            except InviteeRequestError as exc:
                # An invitee that has signed may soon be a member, so it keeps waiting in case the node is restarting.
                is_code_unknown = exc.fault is ConnectionFault.TURNED_AWAY and code.via_key is None
                if not (self.has_responded or (stage and request.signature and not is_code_unknown)):
                    raise _build_unreachable_error(exc) from exc
                if not is_warned:
                    file_hint = _JOIN_BY_FILE_HINT if request.signature else ""
                    print_warnings(
                        [
                            (
                                f"The connection failed and will be retried.{file_hint}"
                                f" {_build_unreachable_error(exc).message}"
                            )
                        ],
                        strict=False,
                    )
                is_warned = True
                progress.update("Waiting for the inviter's node")
                await trio.sleep(min((trio.current_time() - started_at) / 10 + 0.1, PAUSE_S_MAX))
        raise _build_expired_error(code)

    def _describe_pending_parties(self, response: InviterResponse) -> str:
        """Describe who the invitee is waiting for.

        Raises:
            `RequestRefusedError`: if the invitation is no longer open.
        """
        match response.stage:
            case "waiting" if response.founders.awaited:
                return ", ".join(response.founders.awaited)
            case "withdrawn" if self.code.founder:
                raise RequestRefusedError(
                    "invitation_withdrawn",
                    "You have not joined, because the invitation was canceled. A founding member declined"
                    " or did not respond, or the inviter withdrew the invitation.",
                    hint=_NEW_CODE_HINT,
                )
            case "waiting" | "proposed":
                return f"signatures from {', '.join(response.missing)}" if response.missing else "the inviter"
            case "used":
                hint = "If you did not use it, someone else has the code. Notify the inviter."
                raise RequestRefusedError(
                    "invitation_used",
                    "This code has already been used. Each code works only once.",
                    hint=hint,
                )
            case "withdrawn":
                message = (
                    "You have not joined, because the inviter withdrew the invitation or the proposal to"
                    " admit you was closed."
                )
                raise RequestRefusedError("invitation_withdrawn", message, hint=_NEW_CODE_HINT)
            case "expired":
                raise _build_expired_error(self.code)
            case _:
                raise ConfigError(
                    "The inviter's node is not compatible with yours. Install the same version of Comity on"
                    " both nodes."
                )


def _build_unreachable_error(exc: InviteeRequestError) -> RequestRefusedError:
    reason = {
        ConnectionFault.OTHER_KEY: "The node at the address in the code is not the inviter's node",
        ConnectionFault.TURNED_AWAY: (
            "The code was not recognized. Either the invitation is no longer open or the inviter's node is"
            " offline"
        ),
    }.get(exc.fault, "Could not connect to the inviter's node")
    hint = "Run the command again when the inviter's node is running, or ask for a new code."
    return RequestRefusedError("invitation_unreachable", f"{reason}: {exc}", hint=hint)
