"""The `comity coalition propose`, `proposals`, and `withdraw` commands.

A proposal is a draft of the next epoch that the nodes distribute to all members for signing.
"""

from __future__ import annotations

import base64
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

from comity.libraries.phrases import format_count
from comity.node.cli.terminal.commands import create_command_group, register_command
from comity.node.cli.terminal.errors import prefix_errors_with_path
from comity.node.cli.terminal.formatting import format_time
from comity.node.cli.terminal.options import (
    CommonOptions,
    declare_argument,
    declare_number_option,
    declare_option,
)
from comity.node.cli.terminal.output import Console, print_output, print_table, print_warnings
from comity.node.clock import DAY_S
from comity.node.messages.escaping import quote_for_shell
from comity.protocol.errors import ConfigError
from comity.protocol.limits import SIGNING_S_MAX

if TYPE_CHECKING:
    from comity.node.client.governance_responses import EpochProposal
    from comity.node.coalition.coalition_file import CoalitionFile
    from comity.node.signing.context import SigningContext
    from comity.protocol.serialization.envelope import SignedRecord

app = create_command_group()

DEFAULT_PROPOSAL_DAYS: Final = 14
ReasonOption = Annotated[
    str,
    declare_option(
        "CODE",
        "A lowercase reason code, such as policy_changed or partner_silent.",
        "--reason",
    ),
]
ProposalArgument = Annotated[
    str,
    declare_argument(
        "PROPOSAL",
        "The draft's ID (a prefix of at least 6 characters is enough), or the path to its proposal file.",
    ),
]


@register_command(
    app,
    "propose",
    "comity coalition propose next.toml",
    "comity coalition propose next.toml --days 7 --reason partner_silent",
)
def propose(
    at: CommonOptions,
    file: Annotated[Path, declare_argument("FILE", "The coalition file that contains the draft.")],
    days: Annotated[
        int | None,
        declare_number_option(
            1,
            30,
            f"Number of days until the proposal expires. Defaults to {DEFAULT_PROPOSAL_DAYS}. You can extend an open"
            " proposal, but not shorten it.",
            "--days",
        ),
    ] = None,
    reason: ReasonOption = "",
) -> None:
    """Propose a configuration version (epoch) by sending the draft to all members for signing.

    Members see the proposal in `comity coalition proposals`, `comity waiting`, and the web UI. If the
    coalition uses ballots, the nodes adopt the draft as soon as a quorum has signed it. Otherwise, all
    members must sign.
    """
    from comity.node.coalition.coalition_file import read_coalition_file
    from comity.node.coalition.file_verification import require_author_signature, verify_coalition_file
    from comity.node.signing.context import now

    content = read_coalition_file(file)
    signing = at.load_signing_context().with_coalition(content.coalition)
    with prefix_errors_with_path(file):
        verify_coalition_file(content)
        require_author_signature(content)
        if content.draft is None:
            raise ConfigError(_explain_missing_draft(signing, content, file))
    require_open_draft(signing, content, "propose")
    author = content.draft.header.member
    is_own = author == signing.read_config().member
    if not is_own and (days or reason):
        print_warnings(
            [f"Ignoring --days and --reason, because this draft was created by {author}."], strict=False
        )
    previous_deadline = _get_proposal_deadline(signing, content.draft.id)
    if is_own and not previous_deadline:
        _require_known_parameters(content, content.draft)
    # The node rejects a deadline beyond the maximum signing period. Leave a margin in case its clock is behind.
    duration_s = min((days or DEFAULT_PROPOSAL_DAYS) * DAY_S, SIGNING_S_MAX - 60)
    until = now() + duration_s if is_own and (days or not previous_deadline) else 0
    value: Any = submit_draft(signing, content, until=until, reason=reason if is_own else "")

    def print_result(out: Console) -> None:
        _print_proposal(out, signing, value)
        if previous_deadline and value["until"] > previous_deadline:
            out.print(
                f"This draft had already been proposed. Its previous deadline was {format_time(previous_deadline)}."
            )
        elif previous_deadline:
            out.print("This draft had already been proposed. Its deadline is unchanged.")
            if is_own and days:
                out.print(
                    "To close the proposal early, run:", f"  comity coalition withdraw {value['draft'][:16]}"
                )

    print_output(value, at.as_json, print_result)


def _require_known_parameters(content: CoalitionFile, draft: SignedRecord) -> None:
    """Check a draft's rules again, because an earlier release of Comity may have written the draft."""
    from comity.node.coalition.epoch_view import get_epoch_policies
    from comity.node.coalition.governance_files import NamedPolicy
    from comity.node.coalition.rule_parameters import require_known_policy_parameters

    if content.epochs:
        policies = [NamedPolicy(name, body) for name, body in get_epoch_policies(content, draft).items()]
        require_known_policy_parameters(policies, get_epoch_policies(content, content.epochs[-1]))


def _explain_missing_draft(signing: SigningContext, content: CoalitionFile, file: Path) -> str:
    newest = len(content.epochs) - 1
    current = signing.read_coalition_file() if signing.home.coalition.exists() else None
    if content.epochs and (current is None or newest >= len(current.epochs)):
        return (
            f"There is nothing to propose, because epoch {newest} already has all required signatures. To"
            f" activate it, run: comity coalition join {quote_for_shell(file)} --home {signing.home.quoted_path}"
        )
    return (
        "The file does not contain a draft. Create one with a command such as `comity policy publish` or"
        " `comity coalition admit`."
    )


def _get_proposal_deadline(signing: SigningContext, draft: bytes) -> int:
    """Return the deadline of a draft's proposal, or 0 if the draft was never proposed or the proposal expired."""
    for proposal in signing.create_reader_client().list_proposals():
        if proposal["draft"] == draft.hex() and proposal["state"] != "ended":
            # A draft that nobody has proposed is listed with the maximum signing period as its deadline.
            return proposal["until"] if proposal["until"] < proposal["drafted"] + SIGNING_S_MAX else 0
    return 0


def require_open_draft(signing: SigningContext, file: CoalitionFile, action: str) -> None:
    """Raise an error if it is too late to sign or propose a draft epoch.

    It is too late if an epoch with the same number has been adopted, or if the author has withdrawn the draft. As an
    exception, a coalition without ballots allows signing a withdrawn draft, with a warning. `action` is what the user
    is trying to do: `sign` or `propose`.
    """
    from comity.node.client import NodeError
    from comity.node.coalition.epoch_signing import requires_ballot

    current = signing.read_coalition_file() if signing.home.coalition.exists() else None
    if current is None or file.draft is None or current.coalition != file.coalition:
        return
    number = file.draft.header.number
    redraft_hint = "To propose the change again, create a new draft."
    if number < len(current.epochs):
        is_same_draft = current.epochs[number].id == file.draft.id
        adopted_draft = "this draft" if is_same_draft else "a different draft"
        raise ConfigError(
            (
                f"There is nothing to {action}, because {adopted_draft} was already adopted as epoch {number}."
                f" The active epoch is {len(current.epochs) - 1}."
            )
            + ("" if is_same_draft else f". {redraft_hint}")
        )
    known_proposals: list[EpochProposal] = []
    with suppress(NodeError, ConfigError):
        known_proposals = signing.create_reader_client().list_proposals()
    for proposal in known_proposals:
        if proposal["draft"] != file.draft.id.hex() or proposal["state"] != "withdrawn":
            continue
        if action != "sign" or requires_ballot(file.draft):
            raise ConfigError(
                f"There is nothing to {action}, because the proposal was withdrawn. {redraft_hint}"
            )
        # Members that signed this draft can't sign a different draft, so the remaining members must be able to complete
        # it.
        print_warnings(
            [
                (
                    f"{proposal['member']} has withdrawn this draft, but it will still take effect if all"
                    " members sign it."
                )
            ],
            strict=False,
        )


def require_proposal_file(signing: SigningContext, file: Path) -> None:
    """Raise `ConfigError` if `file` is the path of an epoch proposal that is no longer open.

    The node deletes a proposal's file when the proposal closes, which is how this function detects the case.
    """
    from comity.node.node_dir.node_directory import NodeDirectory

    folders = {
        home.proposals.resolve()
        for home in (NodeDirectory(signing.home.path), *signing.home.list_coalitions())
    }
    if file.resolve().parent in folders and not file.exists():
        raise ConfigError(
            f"{file}: This proposal is no longer open. It was adopted, withdrawn, or superseded, or it has"
            " expired. To list open proposals, run:",
            command="comity coalition proposals",
        )


def submit_draft(
    signing: SigningContext, file: CoalitionFile, *, until: int = 0, reason: str = ""
) -> EpochProposal:
    """Send a coalition file's newest epoch to the running node, with its signatures and supporting records."""
    from comity.node.client.governance_schemas import ProposalRequest
    from comity.node.coalition.signed_successors import mark_signature_sent

    newest = file.latest_epoch_or_draft
    if newest is None:
        raise ConfigError("The file does not contain a configuration version (epoch).")
    known_ids = {record.id for record in signing.read_coalition_file().records}
    new_records = (
        record for record in file.records if record.id not in known_ids and record.header.kind != "epoch"
    )
    draft, *records = (base64.b64encode(r.to_bytes()).decode() for r in (newest, *new_records))
    client = signing.create_operator_client()
    # Check that the node responds first, so that the draft isn't recorded as sent when it can't be delivered.
    client.get_status()
    mark_signature_sent(signing.home, newest)
    return client.propose_epoch(ProposalRequest(draft, records, until, reason))


@register_command(
    app,
    "proposals",
    "comity coalition proposals",
    "comity coalition proposals --json",
    per_coalition=True,
)
def proposals(at: CommonOptions) -> None:
    """List proposed configuration versions (epochs), their deadlines, and who has signed or declined.

    The node stores a coalition file for each proposal in the `proposals` subdirectory of the node directory.
    Review a proposal with `comity coalition show FILE`, and sign it with `comity coalition sign FILE`.
    """
    signing = at.load_signing_context()
    entries = signing.create_reader_client().list_proposals()

    def print_result(out: Console) -> None:
        if not entries:
            out.print("No open proposals.")
            out.print(
                "When a new epoch takes effect, all other proposals are closed. If you still need one of"
                " those changes, create a new draft."
            )
        print_proposals(out, signing, entries)
        if sum(entry["state"] in ("signing", "ballot") for entry in entries) > 1:
            out.print("Only one of these proposals can take effect. The others will then be closed.")

    print_output([*entries], at.as_json, print_result)


@register_command(
    app,
    "withdraw",
    "comity coalition withdraw 3f9c21 --reason not_needed",
)
def withdraw(at: CommonOptions, proposal: ProposalArgument, reason: ReasonOption = "") -> None:
    """Withdraw your organization's proposal, or decline another member's proposal.

    Withdrawing your own proposal prevents it from taking effect, unless the nodes have already started voting
    on it in a ballot. If you decline another member's proposal, it can still take effect if enough other
    members sign it.
    """
    from comity.node.client.governance_schemas import ProposalWithdrawalRequest

    signing = at.load_signing_context()
    draft = _resolve_draft_id(
        proposal, [entry["draft"] for entry in signing.create_reader_client().list_proposals()]
    )
    value: Any = signing.create_operator_client().withdraw_proposal(ProposalWithdrawalRequest(draft, reason))
    print_output(value, at.as_json, lambda out: _print_proposal(out, signing, value))


def _resolve_draft_id(text: str, drafts: Sequence[str]) -> str:
    """Return the full ID of the single draft that matches an ID prefix or a proposal file's name."""
    from comity.node.signing.context import PREFIX_MIN

    text = Path(text).stem if text.endswith(".toml") else text
    matches = [draft for draft in drafts if len(text) >= PREFIX_MIN and draft.startswith(text.lower())]
    if len(matches) != 1:
        open_ids = ", ".join(draft[:16] for draft in drafts) or "none"
        raise ConfigError(
            f"{len(matches) or 'No'} proposals match the ID prefix {text}. Open proposals: {open_ids}."
        )
    return matches[0]


_STATE_DESCRIPTIONS: Final = {
    "signing": "is collecting signatures",
    "ballot": "has enough signatures and is being adopted by the nodes",
    "withdrawn": "was withdrawn",
    "ended": "expired without enough signatures",
}


def get_joining_members(proposal: EpochProposal) -> set[str]:
    return {change["member"] for change in proposal["changes"] if change["what"] == "joins"}


def print_proposals(out: Console, signing: SigningContext, proposals: Sequence[EpochProposal]) -> None:
    for proposal in proposals:
        _print_proposal(out, signing, proposal)


def _print_proposal(out: Console, signing: SigningContext, proposal: Any) -> None:
    from comity.node.maintenance.proposal_files import get_proposal_path

    reason_suffix = f" ({proposal['reason']})" if proposal["reason"] else ""
    out.print(
        f"Epoch {proposal['epoch']}, proposed by {proposal['member']}{reason_suffix},"
        f" {_STATE_DESCRIPTIONS[proposal['state']]}."
    )
    for change in proposal["changes"]:
        out.print(f"  {change['message']}")
    declined = {
        member: f"declined{f': {code}' if code else ''}" for member, code in proposal["declined"].items()
    }
    rows = [
        (member, f"signed, but also {declined.pop(member)}" if member in declined else "signed")
        for member in proposal["signed"]
    ]
    rows += declined.items()
    rows += [(member, "pending") for member in proposal["missing"] if member not in declined]
    print_table(out, ("MEMBER", "RESPONSE"), rows, "No members have signed.")
    if proposal["state"] == "signing":
        out.print(f"The proposal requires signatures from {format_count(proposal['needed'], 'member')}.")
        new_members = get_joining_members(proposal)
        if signed_new_members := new_members.intersection(proposal["signed"]):
            out.print(
                f"Signatures from new members do not count toward that number: {', '.join(sorted(signed_new_members))}."
            )
        if unsigned := new_members.difference(proposal["signed"]):
            out.print(f"New members must also sign. Waiting for: {', '.join(sorted(unsigned))}.")
            out.print("Send them the draft file, and then propose the signed file that they return.")
        if (
            len({*proposal["signed"], *proposal["missing"]} - new_members - set(declined))
            < proposal["needed"]
        ):
            out.print("The proposal cannot collect enough signatures unless a member that declined signs it.")
    if proposal["awaited"]:
        out.print(
            "Not enough nodes have participated in the ballot. Waiting for:"
            f" {', '.join(proposal['awaited'])}."
        )
        out.print("To find out why, ask those members to run `comity node doctor`.")
    out.print(
        f"Draft {proposal['draft'][:16]}, created {format_time(proposal['drafted'])}. Open until"
        f" {format_time(proposal['until'])}."
    )
    if proposal["yours"]:
        file = quote_for_shell(get_proposal_path(signing.home, bytes.fromhex(proposal["draft"])))
        out.print(f"To review it:   comity coalition show {file}")
        out.print(f"To sign it:     comity coalition sign {file} --home {signing.home.quoted_path}")
        out.print(
            f"To decline it:  comity coalition withdraw {proposal['draft'][:16]} --home {signing.home.quoted_path}"
        )
