"""The inviter's side of `comity coalition invite`: prints codes, waits for invitees, and drafts the epoch.

The inviter's signature on the draft is sent only after the invitee has signed.

Spec: docs/spec/invitations.md section 4.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Generator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from typing import Any, Final

from comity.attestation.authority.authoring import SigningIdentity
from comity.attestation.authority.signing import compute_key_id, merge_signatures
from comity.attestation.bundles.roots import compute_roots_fingerprint
from comity.gossip.invitees import derive_invitee_key
from comity.node.cli.membership import invitation_steps as steps
from comity.node.cli.membership.coalition_proposals import (
    DEFAULT_PROPOSAL_DAYS,
    require_open_draft,
    submit_draft,
)
from comity.node.cli.membership.draft_consequences import describe_draft_consequences
from comity.node.cli.membership.invitation_rules import NewCoalitionSpec
from comity.node.cli.terminal.formatting import format_time
from comity.node.cli.terminal.invocation import get_running_command
from comity.node.cli.terminal.options import SigningOptions
from comity.node.cli.terminal.output import print_json, print_warnings
from comity.node.cli.terminal.progress import show_progress
from comity.node.client.governance_schemas import InvitationRequest
from comity.node.client.problems import RequestRefusedError
from comity.node.clock import DAY_S
from comity.node.coalition import epoch_signing as drafts
from comity.node.coalition.cards import Card, read_card, require_distinct_members
from comity.node.coalition.coalition_file import CoalitionFile, format_coalition_file
from comity.node.coalition.fault_tolerance import NO_TOLERANCE_MEMBERS_MAX, describe_fault_tolerance
from comity.node.coalition.file_verification import verify_coalition_file
from comity.node.coalition.invitation_code import (
    FINGERPRINT_BYTES,
    SECRET_BYTES,
    InvitationCode,
    derive_transport_seed,
    format_invitation_code,
)
from comity.node.coalition.invitation_messages import (
    Founders,
    Invitation,
    InvitationFolder,
    InvitationOffer,
    InviteeRequest,
    SignedCard,
)
from comity.node.coalition.memberships import list_active_memberships, require_no_unavailable_alternative
from comity.node.coalition.name_warnings import check_epoch_policies
from comity.node.coalition.next_epoch_drafts import draft_next_epoch
from comity.node.coalition.signed_successors import record_signed_draft
from comity.node.node_dir.address import is_local
from comity.node.signing.context import SigningContext, now, parse_signed_record
from comity.protocol.bodies.governance import Member
from comity.protocol.errors import ConfigError
from comity.protocol.limits import FRAME_BYTES_MAX, MEMBERS_MAX
from comity.protocol.serialization.envelope import Signature, SignedRecord
from comity.protocol.serialization.identifiers import MemberId, matches_type

POLL_INTERVAL_S: Final = 0.1
"""Seconds between checks of the file in which the node records the invitation's state."""
FILE_BYTES_MAX: Final = FRAME_BYTES_MAX * 7 // 8
"""The size limit for a coalition file. The file is sent in a single message, which must also have room for the draft
and its signatures.
"""


@dataclass(frozen=True, slots=True)
class _OpenInvitation:
    """An invitation whose code the inviter's node currently accepts.

    Attributes:
        context: The bytes that the invitee must sign along with its card, which ties the signature to this invitation.
        via: The relay through which the invitee connects, if any.
    """

    code: InvitationCode
    folder: InvitationFolder
    context: bytes
    via: str

    def send_draft(
        self, identity: SigningIdentity, own_card: Card, file: CoalitionFile, draft: SignedRecord
    ) -> None:
        """Make the draft epoch available to the invitee, with the inviter's signature removed."""
        zeroed_signatures = tuple(
            replace(signature, value=bytes(len(signature.value))) for signature in draft.signatures
        )
        file_text = format_coalition_file(replace(file, draft=replace(draft, signatures=zeroed_signatures)))
        self.folder.write(
            InvitationOffer(
                SignedCard.from_card(own_card, identity.signer, self.context + draft.id), file_text
            )
        )


@contextmanager
def _open_invitation(
    signing: SigningContext,
    own_card: Card,
    current: CoalitionFile | None,
    until: int,
    founder: str | None = None,
) -> Generator[_OpenInvitation]:
    secret = secrets.token_bytes(SECRET_BYTES)
    key = derive_invitee_key(derive_transport_seed(secret))
    folder = InvitationFolder.from_key(signing.home, key)
    with folder.acquire_lock():
        route = signing.create_operator_client().open_invitation(
            InvitationRequest(key.hex(), until, signing.asks if current else "")
        )
        pin = (
            compute_roots_fingerprint(current.build_roots())
            if current
            else compute_key_id(own_card.organization_key)
        )[:FINGERPRINT_BYTES]
        via_key = bytes.fromhex(route["via_key"]) or None
        addresses = tuple(route["addresses"])
        code = InvitationCode(own_card.transport_key, via_key, addresses, pin, until, secret, founder)
        yield _OpenInvitation(code, folder, key + own_card.transport_key, route["via"])


def run_invitation(
    at: SigningOptions, new_coalition: NewCoalitionSpec | None, minutes: int, expect_key: str, automation: str
) -> None:
    """Print an invitation code, and run the exchange with a single invitee to completion.

    With `new_coalition`, the two organizations create a coalition. Otherwise, the result is a proposal to admit the
    invitee to an existing coalition.
    """
    signing = at.load_signing_context()
    expected = steps.parse_expected_key(at, expect_key)
    if new_coalition is None:
        signing = _select_target_coalition(at, signing)
    else:
        _validate_new_coalition(signing, new_coalition, automation)
    current = signing.read_coalition_file() if new_coalition is None else None
    identity = signing.load_organization_identity(at.organization_key, current.coalition if current else None)
    own_card = _build_inviter_card(signing, identity, current)
    until = now() + 60 * minutes
    with _open_invitation(signing, own_card, current, until) as invitation:
        _print_invitation_code(at, invitation.code, own_card, invitation.via)
        _print_availability_note(at, len(current.current_members) + 1 if current else 2)
        _, request = _wait_for_request(at, {"the invitee": invitation.folder}, until, to_sign=False)
        card = request.newcomer.verify(invitation.context)
        domains = ", ".join(card.namespaces)
        _report_invitee_arrived(
            at, card, f"{card.member} has used the code. It will write assets under {domains}."
        )
        if new_coalition is not None:
            new_coalition = new_coalition.adapt_to_invitees(at, {card.member: request.edition})
        steps.confirm_partner_key(at, own_card, card, expected, f"do you want to admit {card.member}")
        file, draft = _draft_and_sign(signing, identity, own_card, [card], new_coalition)
        _print_draft_warnings(at, signing, file, card.member)
        invitation.send_draft(identity, own_card, file, draft)
        _, request = _wait_for_request(at, {card.member: invitation.folder}, until, to_sign=True)
        file = _add_invitee_signature(file, draft, card, request)
        if new_coalition is None:
            _propose_admission(at, signing, file, card.member)
            return
        join_result = steps.join_with_file(signing, file)
    steps.finish_joining(at, signing, join_result, automation)
    new_coalition.save_generated_files(at)


def invite_founders(
    at: SigningOptions,
    new_coalition: NewCoalitionSpec,
    names: list[str],
    minutes: int,
    expected: bytes | None,
    automation: str,
) -> None:
    """Print a code for each invitee, and create the coalition only if all of the invitees sign."""
    signing = at.load_signing_context()
    _validate_invitees(names, signing.read_config().member)
    _validate_new_coalition(signing, new_coalition, automation)
    identity = signing.load_organization_identity(at.organization_key, None)
    own_card = _build_inviter_card(signing, identity, None)
    until = now() + 60 * minutes
    with ExitStack() as stack:
        invitations = {
            name: stack.enter_context(_open_invitation(signing, own_card, None, until, name))
            for name in names
        }
        _print_invitation_codes(at, invitations)
        _print_availability_note(at, len(names) + 1)
        cards, editions = _wait_for_cards(at, invitations, until)
        new_coalition = new_coalition.adapt_to_invitees(at, editions)
        members = tuple(card.to_member_entry().to_member() for card in (own_card, *cards.values()))
        _publish_founders(invitations, Founders(members))
        founders_hash = steps.print_founders(at, members)
        _print_invitation_progress(
            at,
            {"stage": "gathered", "members": [own_card.member, *cards], "fingerprint": founders_hash.hex()},
        )
        steps.confirm_fingerprint(
            founders_hash, expected, f"do you want to create {new_coalition.name} with these members"
        )
        file, draft = _draft_and_sign(signing, identity, own_card, list(cards.values()), new_coalition)
        _print_draft_warnings(at, signing, file, "each invitee")
        for invitation in invitations.values():
            invitation.send_draft(identity, own_card, file, draft)
        for name, request in _iter_invitee_requests(at, invitations, until, members):
            file = _add_invitee_signature(file, file.draft or draft, cards[name], request)
            _print_invitation_progress(at, {"stage": "signed", "member": name}, f"{name} has signed.")
        join_result = steps.join_with_file(signing, file)
    steps.finish_joining(at, signing, join_result, automation)
    new_coalition.save_generated_files(at)


def _validate_invitees(names: list[str], inviter: str) -> None:
    for name in names:
        if not matches_type(name, MemberId):
            raise ConfigError(
                f"Invalid value for --member: {name}. Specify one organization's domain, in lowercase."
            )
        if name == inviter:
            raise ConfigError(
                f"--member {name} is your own organization. Specify only the organizations that you want to"
                " invite."
            )
        if names.count(name) > 1:
            raise ConfigError(
                f"--member {name} was specified more than once. Specify each invitee only once."
            )
    if len(names) >= MEMBERS_MAX:
        raise ConfigError(
            f"Too many invitees. A coalition can have at most {MEMBERS_MAX} members including you, so you"
            f" can invite up to {MEMBERS_MAX - 1}."
        )


def _validate_new_coalition(
    signing: SigningContext, new_coalition: NewCoalitionSpec, automation: str
) -> None:
    names = [
        membership.file.name
        for membership in list_active_memberships(signing.home)
        if membership.summary.part == "member"
    ]
    if new_coalition.name in names:
        raise ConfigError(
            f"You already belong to a coalition named {new_coalition.name}. To invite a member to it, omit --name."
        )
    steps.list_issuable_classes(signing.read_config().member, new_coalition.taxonomy, automation)


def _wait_for_cards(
    at: SigningOptions, invitations: dict[str, _OpenInvitation], until: int
) -> tuple[dict[str, Card], dict[str, int]]:
    """Wait for every invitee to send its card and the newest version of the policy engine that it supports.

    Raises:
        `RequestRefusedError`: if an organization used an invitation code that was issued for a different organization.
    """
    cards: dict[str, Card] = {}
    editions: dict[str, int] = {}
    for name, request in _iter_invitee_requests(at, invitations, until, ()):
        card = cards[name] = request.newcomer.verify(invitations[name].context)
        if card.member != name:
            raise RequestRefusedError(
                "invitation_used",
                f"{card.member} used the code that was issued for {name}, so the coalition was not created.",
                hint=(
                    "Someone has copied the code. Create a new invitation, and send the codes over a"
                    " different channel."
                ),
            )
        editions[name] = request.edition
        _report_invitee_arrived(at, card, f"{name} has used its code.")
    return dict(sorted(cards.items())), editions


def _publish_founders(invitations: dict[str, _OpenInvitation], founders: Founders) -> None:
    for invitation in invitations.values():
        invitation.folder.write(founders)


def _iter_invitee_requests(
    at: SigningOptions, invitations: dict[str, _OpenInvitation], until: int, members: tuple[Member, ...]
) -> Generator[tuple[str, InviteeRequest]]:
    """Wait for one request from each invitee, and yield `(invitee name, request)` as each request arrives.

    Which request is awaited depends on `members`, the list of the coalition's founding members:

    - If the list is empty because the founders aren't known yet, wait for each invitee's first contact.
    - Otherwise, wait for each invitee's response to the draft epoch.
    """
    pending = {name: invitation.folder for name, invitation in invitations.items()}
    while pending:
        _publish_founders(invitations, Founders(members, tuple(pending)))
        name, request = _wait_for_request(at, pending, until, to_sign=bool(members))
        del pending[name]
        yield name, request


def _select_target_coalition(at: SigningOptions, signing: SigningContext) -> SigningContext:
    """Return the signing context for the coalition that the invitee will join.

    This is the coalition specified with `--coalition`, or else the only coalition that has partners.

    Raises:
        `ConfigError`: if the coalition has no partners, or can't admit a member at the moment.
    """
    own_memberships = [
        entry for entry in list_active_memberships(signing.home) if entry.summary.part == "member"
    ]
    shared = [entry for entry in own_memberships if len(entry.file.current_members) > 1]
    if len(shared) == 1 and not at.coalition:
        require_no_unavailable_alternative(signing.home, shared[0].file.coalition, has_partners=True)
        signing = signing.with_coalition(shared[0].file.coalition)
    if not shared or len(signing.read_coalition_file().current_members) == 1:
        raise ConfigError(
            "You cannot invite a partner to your single-member coalition, because the partner could then"
            " access all of your internal records. Select a coalition that already has partners, or create"
            " a new one:",
            command="comity coalition invite --name NAME --asset ASSET",
        )
    get_running_command().home, current = signing.home, signing.read_coalition_file()
    signing = signing.with_coalition(current.coalition)
    if signing.home not in [entry.home for entry in shared]:
        raise ConfigError(f"You no longer participate in {current.name}.")
    if signing.home.coalition.stat().st_size > FILE_BYTES_MAX:
        raise ConfigError(
            f"The coalition file for {current.name} is too large to send in an invitation. Use `comity"
            " coalition admit` instead."
        )
    if len(current.current_members) >= MEMBERS_MAX:
        raise ConfigError(f"{current.name} already has the maximum of {MEMBERS_MAX} members.")
    _require_no_proposal(signing)
    return signing


def _require_no_proposal(signing: SigningContext) -> None:
    """Raise `ConfigError` if an existing proposal for the next epoch would conflict with a new draft.

    An open proposal always conflicts, because only one draft of an epoch can take effect.

    If the coalition doesn't use ballots, each member can sign only one draft of an epoch. In such a coalition, a closed
    proposal from another member also conflicts, for as long as the node still lists that proposal.
    """
    has_ballots = bool(drafts.decode_epoch(signing.read_coalition_file().epochs[-1]).ballot_keys)
    for proposal in signing.create_reader_client().list_proposals():
        if proposal["state"] in ("signing", "ballot") or not (
            has_ballots or proposal["member"] == signing.read_config().member
        ):
            raise ConfigError(
                f"{proposal['member']} has already proposed the next configuration version (epoch), and only"
                f" one draft can take effect. Complete that proposal first, or ask {proposal['member']} to"
                " withdraw it and send the invitation. To see the proposal, run:",
                command="comity coalition proposals",
            )


def _build_inviter_card(
    signing: SigningContext, identity: SigningIdentity, current: CoalitionFile | None
) -> Card:
    """Return the inviter's card, listing the key that the inviter is signing with as the organization key.

    The card's original key may be different, because a member of an existing coalition may sign with any of its
    registered keys.
    """
    card = read_card(signing.home.card)
    key = identity.signer.public_key
    if current is not None and key in current.get_member_keys(card.member):
        return replace(card, organization_key=key)
    if current is not None:
        raise ConfigError(
            f"The signing key is not registered for {card.member} in {current.name}. Specify a registered key"
            " with --organization-key."
        )
    if not card.addresses:
        raise ConfigError(
            "This node has no address, so invitees cannot connect to it. Ask the other organization to"
            " invite you instead, or start the node with --address HOST:PORT."
        )
    return steps.build_own_card(signing, key, card.addresses)


def _print_invitation_progress(at: SigningOptions, value: dict[str, Any], *lines: str) -> None:
    if at.as_json:
        print_json(value)
    steps.print_unless_json(at, *lines)


def _report_invitee_arrived(at: SigningOptions, card: Card, line: str) -> None:
    _print_invitation_progress(
        at, {"stage": "arrived", "member": card.member, "key": card.organization_key.value.hex()}, line
    )


def _print_invitation_code(at: SigningOptions, code: InvitationCode, own_card: Card, via: str) -> None:
    text = format_invitation_code(code)
    key = own_card.organization_key
    _print_invitation_progress(
        at,
        {"stage": "invited", "code": text, "until": code.until, "key": key.value.hex(), "via": via},
        text,
        "Send this code only to the invitee, who passes it to `comity coalition join CODE`. It can be used"
        f" once and expires at {format_time(code.until)}.",
        f"The invitee will connect to {' or '.join(code.addresses)}"
        + (f", relayed by {via}." if via else "."),
        "Keep this command running, and read your organization key to the invitee:",
        steps.format_key_line(own_card.member, key),
    )
    _warn_if_local(code)


def _print_invitation_codes(at: SigningOptions, invitations: dict[str, _OpenInvitation]) -> None:
    texts = {name: format_invitation_code(invitation.code) for name, invitation in invitations.items()}
    first = next(iter(invitations.values())).code
    _print_invitation_progress(
        at,
        {"stage": "invited", "codes": texts, "until": first.until},
        *(line for name, text in texts.items() for line in (f"For {name}:", text)),
        "Send each code only to its invitee, who passes it to `comity coalition join CODE`. Each code can"
        f" be used once and expires at {format_time(first.until)}.",
        f"The invitees will connect to {' or '.join(first.addresses)}.",
        "Keep this command running. Once all invitees have connected, everyone will see a fingerprint to"
        " compare.",
    )
    _warn_if_local(first)


def _print_availability_note(at: SigningOptions, members: int) -> None:
    """Explain that a small coalition depends on every member, while the inviter can still cancel."""
    if members > NO_TOLERANCE_MEMBERS_MAX:
        return
    note = (
        f"Note that {describe_fault_tolerance(members)}. An offline member blocks even an export that it never"
        " receives. To keep partners independent of each other, create a separate coalition with each partner, for"
        " an asset that only that partner receives:"
    )
    command = "comity coalition invite --name NAME --asset ASSET --closed"
    steps.print_unless_json(at, note, f"  {command}")
    print_warnings([f"{note} {command}"] if at.as_json else [], strict=False)


def _print_draft_warnings(
    at: SigningOptions, signing: SigningContext, file: CoalitionFile, receiver: str
) -> None:
    notes = [
        *describe_draft_consequences(signing, file),
        *(warning["message"] for warning in check_epoch_policies(file)),
    ]
    steps.print_unless_json(at, *notes, f"Sending the member list and rules to {receiver}.")
    print_warnings(notes if at.as_json else [], strict=False)


def _warn_if_local(code: InvitationCode) -> None:
    if all(map(is_local, code.addresses)):
        remedy = (
            "To invite a remote partner, start the node with --address HOST:PORT, or ask the partner to"
            " invite you instead."
        )
        print_warnings([f"This code works only on this machine. {remedy}"], strict=False)


def _wait_for_request(
    at: SigningOptions, folders: dict[str, InvitationFolder], until: int, *, to_sign: bool
) -> tuple[str, InviteeRequest]:
    """Wait until any of the given invitees sends a request, or until the invitation code expires.

    The node may restart during the wait.
    """
    pending_text = ", ".join(folders) + (" to sign" if to_sign else "")
    with show_progress(f"Waiting for {pending_text}", as_json=at.as_json):
        while now() < until:
            for name, folder in folders.items():
                invitation = folder.read(Invitation)
                request = invitation.request if invitation else None
                if request is None:
                    continue
                if not to_sign or request.signature or request.ended:
                    return name, request
            time.sleep(POLL_INTERVAL_S)
    raise RequestRefusedError(
        "invitation_expired",
        f"The invitation code expired while waiting for {pending_text}.",
        hint=("Create a new invitation."),
    )


def _draft_and_sign(
    signing: SigningContext,
    identity: SigningIdentity,
    own_card: Card,
    cards: list[Card],
    new_coalition: NewCoalitionSpec | None,
) -> tuple[CoalitionFile, SignedRecord]:
    require_distinct_members([own_card, *cards])
    if new_coalition is None:
        _require_no_proposal(signing)
        file = draft_next_epoch(signing.read_coalition_file(), identity, now(), cards=cards)
    else:
        file = drafts.draft_genesis(
            new_coalition.name,
            [own_card, *cards],
            new_coalition.taxonomy,
            new_coalition.policies,
            identity,
            now(),
            edition=new_coalition.edition,
        )
    file = drafts.sign_draft(file, identity, own_card, now())
    if file.draft is None:
        raise ConfigError("The draft does not require the invitee's signature.")
    return file, file.draft


def _add_invitee_signature(
    file: CoalitionFile, draft: SignedRecord, card: Card, request: InviteeRequest
) -> CoalitionFile:
    """Merge the invitee's signature and node certificate into the inviter's coalition file, and verify them.

    Raises:
        `RequestRefusedError`: with the code `invitation_declined`, if the invitee declined.
        `ConfigError`: if the signature or the certificate is invalid.
    """
    if request.ended:
        raise RequestRefusedError(
            "invitation_declined", f"{card.member} declined the invitation. Nothing was changed."
        )
    key = card.organization_key
    certificate = parse_signed_record(request.certificate, f"the certificate from {card.member}")
    if certificate.header.member != card.member or not drafts.find_node_certificate(
        [certificate], card.node, card.node_key
    ):
        raise ConfigError(f"{card.member} did not send a certificate for the node listed in its card.")
    signed = replace(draft, signatures=(Signature(compute_key_id(key), key.suite, request.signature),))
    records = {record.id: record for record in (certificate, *file.records)}
    file = drafts.finalize_draft_if_signed(
        replace(file, records=tuple(records.values()), draft=merge_signatures(draft, signed))
    )
    verify_coalition_file(file)
    return file


def _propose_admission(
    at: SigningOptions, signing: SigningContext, file: CoalitionFile, invitee: str
) -> None:
    require_open_draft(signing, file, "propose")
    _require_no_proposal(signing)
    record_signed_draft(signing.home, signing.read_config().member, file.draft, drafted_now=True)
    entry = submit_draft(signing, file, until=now() + DEFAULT_PROPOSAL_DAYS * DAY_S)
    others = ", ".join(entry["missing"])
    _print_invitation_progress(
        at,
        {"stage": "proposed", "newcomer": invitee, **entry},
        f"You and {invitee} have signed. The proposal is open until {format_time(entry['until'])}.",
        f"It requires signatures from {entry['needed']} existing members. Ask {others} to verify the key"
        f" with {invitee} and then run:",
        f"  comity coalition sign {invitee}",
        f"Keep your node running so that it can send the coalition file to {invitee} once the proposal is"
        " adopted.",
    )
