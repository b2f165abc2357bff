"""The newcomer's side of `comity coalition join CODE`: connects and retries, checks and signs the draft, and waits.

Spec: docs/spec/invitations.md section 4.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Final

import msgspec
import trio

from comity.attestation.authority.authoring import SigningIdentity
from comity.attestation.authority.signing import key_id
from comity.attestation.bundles.engine_ids import ENGINES, NEWEST
from comity.attestation.bundles.roots import fingerprint
from comity.gossip.invitees import InviteeRequestError, guest_key
from comity.gossip.transport import ConnectionFault
from comity.node.cli.membership import invitation_steps as steps
from comity.node.cli.membership.coalition_output import RULE_WARNINGS_MAX, say_governance, say_warnings
from comity.node.cli.membership.draft_consequences import newly_shared
from comity.node.cli.terminal.formatting import when
from comity.node.cli.terminal.options import SigningOptions
from comity.node.cli.terminal.output import Console, warn
from comity.node.cli.terminal.progress import ProgressLine, work
from comity.node.client.problems import RequestRefusedError
from comity.node.coalition.cards import Card
from comity.node.coalition.coalition_file import CoalitionFile, parse_coalition
from comity.node.coalition.epoch_signing import certificate_for, epoch_of, sign_draft
from comity.node.coalition.epoch_view import bodies_missing, governance_of, policies_of, taxonomy_of
from comity.node.coalition.fault_tolerance import absence_tolerated
from comity.node.coalition.file_verification import verified
from comity.node.coalition.invitation_code import InvitationCode, parse_code, seed_of
from comity.node.coalition.invitation_fingerprint import founders_fingerprint
from comity.node.coalition.invitation_messages import (
    Founders,
    InvitationFolder,
    InvitationOffer,
    InviteeRequest,
    InviterResponse,
    SignedCard,
    SignedDraftNote,
    unpacked,
)
from comity.node.coalition.invitations import PENDING_S_MAX
from comity.node.coalition.memberships import memberships, require_new_name
from comity.node.coalition.name_warnings import epoch_warnings, rule_warnings
from comity.node.node_dir.peer_proxy import connector
from comity.node.signing.context import SigningContext, now
from comity.protocol.errors import ComityError, ConfigError
from comity.protocol.serialization.envelope import SignedRecord

ANSWER_S: Final = 60.0
"""The timeout of one request. An answer can have 4 MiB."""
PAUSE_S_MAX: Final = 3.0
"""The longest pause between two requests. It grows with the wait, which can last days."""
_OR_FILE: Final = " Once all members have signed, you can also join using any member's coalition.toml."
_GATHERED: Final = "gathered"
"""An answer with the list of all founders has reached this stage, besides its own."""
_NEW: Final = "Ask the inviter for a new code."


def join_by_code(
    at: SigningOptions, text: str, expect_key: str, expect_fingerprint: str | None, automation: str
) -> None:
    """Get the draft, show it, sign it, and wait for the file in which it is in force."""
    code, hand = parse_code(text), at.hand()
    hand.require_made()
    _require_fitting(code, hand, expect_fingerprint)
    key = guest_key(seed_of(code.secret))
    folder, visit = InvitationFolder.of(hand.home, key), _InviterClient(at, hand, code)
    signed = folder.read(SignedDraftNote)
    if signed is None:
        if now() >= code.until:
            raise _expired_error(code)
        signed = _sign(visit, key + code.host_key, expect_key, expect_fingerprint, automation)
        folder.make()
        folder.write(signed)
    for membership in memberships(hand.home):
        if any(epoch.id == signed.draft for epoch in membership.file.epochs):
            message = f"This node has already used the code to join {membership.file.name}."
            raise RequestRefusedError(
                "invitation_used", message, hint="To see your coalitions, run: comity coalition list"
            )
    steps.tell(
        at,
        "You have signed. If you interrupt this command, you can resume later by running it with the same"
        " code.",
    )
    file = parse_coalition(visit.until("admitted", signed.request).file, "the inviter's file")
    if all(epoch.id != signed.draft for epoch in file.epochs):
        raise ConfigError(
            "The inviter sent a different coalition from the one you signed, so you have not joined it."
        )
    joined = steps.join_with_file(hand, replace(file, name=epoch_of(file.epochs[-1]).coalition_name))
    visit.end(msgspec.structs.replace(signed.request, ended="joined"))
    steps.finish(at, hand, joined, automation)


def _require_fitting(code: InvitationCode, hand: SigningContext, expect_fingerprint: str | None) -> None:
    if code.founder is None:
        if expect_fingerprint is not None:
            raise ConfigError(
                "--fingerprint does not apply to this invitation, because the code already includes the"
                " fingerprint. Pass the inviter's key with --expect-key instead."
            )
    elif code.founder != hand.config().member:
        raise RequestRefusedError(
            "code_wrong",
            f"This code was issued for {code.founder}, but your organization is {hand.config().member}.",
            hint="Ask the inviter for your own code. This attempt did not use up the code.",
        )


def _expired_error(code: InvitationCode) -> RequestRefusedError:
    return RequestRefusedError(
        "invitation_expired", f"The invitation code expired at {when(code.until)}.", hint=_NEW
    )


def _sign(
    visit: _InviterClient, context: bytes, expect_key: str, expect_fingerprint: str | None, automation: str
) -> SignedDraftNote:
    """Introduce this organization, and sign the draft if the person, or the expected value, agrees."""
    at, hand, code = visit.at, visit.hand, visit.code
    expected_key = "" if code.founder else steps.expected_digits(at, expect_key)
    expected = steps.expected_fingerprint(at, expect_fingerprint, expect_key) if code.founder else None
    author = hand.organization(at.organization_key, None)
    own = steps.own_card(hand, author.signer.public, code.addresses)
    if own.transport_key == code.host_key:
        raise ConfigError(
            "This code was created by your own node. Send it to the organization that you want to invite."
        )
    request = InviteeRequest(SignedCard.of(own, author.signer, context), edition=NEWEST)
    compared = None
    if code.founder:
        steps.tell(
            at,
            "Keep this command running. Once all founding members have connected, it will show a"
            " fingerprint to compare.",
        )
        compared = _shown_fingerprint(at, visit.until(_GATHERED, request).founders, own)
    else:
        steps.tell(
            at, "Read your organization key to the inviter:", steps.key_line(own.member, own.organization_key)
        )
    inviter, file, draft = _checked(visit.until("offered", request).offer, code, context, own, compared)
    try:
        require_new_name(hand.home, file)
    except ComityError:
        # The same code can never work, so the inviter need not wait.
        visit.end(InviteeRequest(request.newcomer, ended="declined"))
        raise
    steps.classes_for(own.member, taxonomy_of(file, draft), automation)
    if not at.as_json:
        _say_offer(Console(), inviter, file, draft)
    warn(newly_shared(hand, file), strict=False)
    question = "do you want to sign this member list and these rules"
    try:
        if compared is None:
            steps.require_compared(at, own, inviter, expected_key, question)
        else:
            steps.require_same_fingerprint(compared, expected, question)
    except RequestRefusedError:
        visit.end(InviteeRequest(request.newcomer, ended="declined"))
        raise
    return SignedDraftNote(draft.id, _signed_request(request, file, author, own))


def _shown_fingerprint(at: SigningOptions, founders: Founders, own: Card) -> bytes:
    """A newcomer that reads the fingerprint aloud confirms its own key. So a list without that key is never shown."""
    if own.entry().member() not in founders.members:
        raise ConfigError(
            "Nothing was signed, because the inviter's list of founding members does not include"
            f" {own.member} with your key. Tell the inviter that someone may have replaced the code."
        )
    return steps.show_founders(at, founders.members)


def _signed_request(
    request: InviteeRequest, file: CoalitionFile, author: SigningIdentity, own: Card
) -> InviteeRequest:
    # Only members of the epoch before are bound to one draft. So the newcomer notes none, and can be invited again.
    file = sign_draft(file, author, own, now())
    newest, certificate = file.newest, certificate_for(file.records, own.node, own.node_key)
    if newest is None or certificate is None:
        raise ConfigError("The draft was not signed.")
    signature = next(entry.value for entry in newest.signatures if entry.key == author.signer.key_id)
    return InviteeRequest(request.newcomer, signature, certificate.encoded())


def _checked(
    offer: InvitationOffer | None,
    code: InvitationCode,
    context: bytes,
    own: Card,
    compared: bytes | None = None,
) -> tuple[Card, CoalitionFile, SignedRecord]:
    """The inviter's card, file and draft. They must fit the code, and admit this organization as its card says."""
    file = parse_coalition(offer.file, "the inviter's file") if offer else None
    if offer is None or file is None or file.draft is None:
        raise ConfigError("The inviter did not send a draft.")
    draft, body = file.draft, epoch_of(file.draft)
    inviter = offer.inviter.proven(context + draft.id)
    key = inviter.organization_key
    if file.epochs:
        verified(replace(file, draft=None))
    pins = [fingerprint(file.roots(number)) for number in range(len(file.epochs))] or [key_id(key)]
    keys = [k for member in body.members if member.id == inviter.member for k in member.keys]
    is_author = (draft.header.member, draft.header.key) == (inviter.member, key_id(key))
    if compared is None:
        founders = {member.id for member in body.members}
        are_compared = bool(file.epochs) or founders <= {own.member, inviter.member}
    else:
        are_compared = founders_fingerprint(body.members) == compared
    is_pinned = any(pin.startswith(code.fingerprint) for pin in pins)
    problems = {
        "its founding members differ from those whose keys you are comparing": not are_compared,
        "the code is for a new coalition, but this coalition already exists": code.founder and file.epochs,
        "it does not match the fingerprint in the code": not is_pinned,
        f"it was not drafted by {inviter.member}": not is_author or key not in keys,
        f"{inviter.member} is not a member with the key it presented": file.epochs
        and key not in file.keys_of(inviter.member),
        f"it does not list {own.member} with the details from your card": own.entry().member()
        not in body.members,
        f"{own.member} is already a member": own.member in file.in_force,
        "some of its rules are missing": bodies_missing(file, draft),
        "it requires a different version of Comity": not any(engine in ENGINES for engine in body.engines),
    }
    if problem := next((text for text, holds in problems.items() if holds), ""):
        raise ConfigError(f"The inviter's draft was not signed, because {problem}.")
    return inviter, replace(file, name=body.coalition_name), draft


def _say_offer(out: Console, inviter: Card, file: CoalitionFile, draft: SignedRecord) -> None:
    out.print(
        f"{inviter.member} has invited you to {'join' if file.epochs else 'create'} the coalition"
        f" {file.name}."
    )
    out.print("Members and their organization keys:")
    out.print(*(steps.key_line(member.id, key) for member in epoch_of(draft).members for key in member.keys))
    say_governance(out, governance_of(file, draft), full=True)
    if any(policy.tables for policy in policies_of(file, draft).values()):
        out.print(absence_tolerated(len(epoch_of(draft).members), epoch_of(draft).quorum))
    say_warnings(out, epoch_warnings(file))
    say_warnings(out, rule_warnings(file), RULE_WARNINGS_MAX)


@dataclass
class _InviterClient:
    """The requests to the inviter's node. After its first answer, the command waits for a node that is away."""

    at: SigningOptions
    hand: SigningContext
    code: InvitationCode
    has_answered: bool = False

    def until(self, stage: str, request: InviteeRequest) -> InviterResponse:
        """Repeat a request until the invitation is at a stage.

        Raises:
            Refused: the invitation has ended, or the node is not reached at first.
        """
        with work("Connecting to the inviter", as_json=self.at.as_json) as shown:
            return trio.run(self._until, stage, request, shown)

    def end(self, request: InviteeRequest) -> None:
        """Tell the inviter the end, if its node answers. Otherwise the invitation expires there."""
        with suppress(RequestRefusedError, ConfigError):
            trio.run(replace(self, has_answered=False)._until, "", request, ProgressLine("", None))  # noqa: SLF001  a copy

    async def _until(self, stage: str, request: InviteeRequest, shown: ProgressLine) -> InviterResponse:
        from comity.gossip.libp2p_invitees import visit

        code, began = self.code, trio.current_time()
        is_warned, proxy = False, connector(self.hand.home.path, self.hand.config())
        while now() < code.until + (PENDING_S_MAX if request.signature else 0):
            try:
                async with visit(
                    seed_of(code.secret), code.host_key, code.addresses, code.via_key, proxy
                ) as ask:
                    while True:
                        reply = await ask(msgspec.msgpack.encode(request), timeout_s=ANSWER_S)
                        answer = unpacked(reply, InviterResponse)
                        self.has_answered = True
                        if stage in ("", answer.stage, _GATHERED if answer.founders.members else ""):
                            return answer
                        shown.told(f"Waiting for {self._awaited(answer)}")
                        await trio.sleep(min((trio.current_time() - began) / 10, PAUSE_S_MAX))
            except InviteeRequestError as exc:
                # A newcomer that has signed may be a member soon, so it waits for a node that restarts.
                is_forgotten = exc.fault is ConnectionFault.TURNED_AWAY and code.via_key is None
                if not (self.has_answered or (stage and request.signature and not is_forgotten)):
                    raise _unreachable_error(exc) from exc
                if not is_warned:
                    or_file = _OR_FILE if request.signature else ""
                    warn(
                        [
                            (
                                f"The connection failed and will be retried.{or_file}"
                                f" {_unreachable_error(exc).message}"
                            )
                        ],
                        strict=False,
                    )
                is_warned = True
                shown.told("Waiting for the inviter's node")
                await trio.sleep(min((trio.current_time() - began) / 10 + 0.1, PAUSE_S_MAX))
        raise _expired_error(code)

    def _awaited(self, answer: InviterResponse) -> str:
        """Name whom the newcomer waits for. Raise `Refused` if the invitation has ended."""
        match answer.stage:
            case "waiting" if answer.founders.awaited:
                return ", ".join(answer.founders.awaited)
            case "withdrawn" if self.code.founder:
                raise RequestRefusedError(
                    "invitation_withdrawn",
                    "You have not joined, because the invitation was canceled. A founding member declined"
                    " or did not respond, or the inviter withdrew the invitation.",
                    hint=_NEW,
                )
            case "waiting" | "proposed":
                return f"signatures from {', '.join(answer.missing)}" if answer.missing else "the inviter"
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
                raise RequestRefusedError("invitation_withdrawn", message, hint=_NEW)
            case "expired":
                raise _expired_error(self.code)
            case _:
                raise ConfigError(
                    "The inviter's node is not compatible with yours. Install the same version of Comity on"
                    " both nodes."
                )


def _unreachable_error(exc: InviteeRequestError) -> RequestRefusedError:
    reason = {
        ConnectionFault.OTHER_KEY: "The node at the address in the code is not the inviter's node",
        ConnectionFault.TURNED_AWAY: (
            "The code was not recognized. Either the invitation is no longer open or the inviter's node is"
            " offline"
        ),
    }.get(exc.fault, "Could not connect to the inviter's node")
    hint = "Run the command again when the inviter's node is running, or ask for a new code."
    return RequestRefusedError("invitation_unreachable", f"{reason}: {exc}", hint=hint)
