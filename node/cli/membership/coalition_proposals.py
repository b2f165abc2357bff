"""`comity coalition propose`, `proposals`, `withdraw`: let the nodes pass on the draft of the next epoch."""

from __future__ import annotations

import base64
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

from comity.node.cli.terminal.commands import command, new_app
from comity.node.cli.terminal.errors import naming
from comity.node.cli.terminal.formatting import counted, when
from comity.node.cli.terminal.options import CommonOptions, argument, number, option
from comity.node.cli.terminal.output import Console, show, table, warn
from comity.node.clock import DAY_S
from comity.node.messages.escaping import word
from comity.protocol.errors import ConfigError
from comity.protocol.limits import SIGNING_S_MAX

if TYPE_CHECKING:
    from comity.node.client.governance_responses import EpochProposal
    from comity.node.coalition.coalition_file import CoalitionFile
    from comity.node.signing.context import SigningContext

app = new_app()

DAYS: Final = 14
ReasonOption = Annotated[
    str,
    option(
        "CODE",
        "A lowercase reason code, such as policy_changed or partner_silent.",
        "--reason",
    ),
]
ProposalArgument = Annotated[
    str,
    argument(
        "PROPOSAL",
        "The draft's ID (a prefix of at least 6 characters is enough), or the path to its proposal file.",
    ),
]


@command(
    app,
    "propose",
    "comity coalition propose next.toml",
    "comity coalition propose next.toml --days 7 --reason partner_silent",
)
def propose(
    at: CommonOptions,
    file: Annotated[Path, argument("FILE", "The coalition file that contains the draft.")],
    days: Annotated[
        int | None,
        number(
            1,
            30,
            f"Number of days until the proposal expires. Defaults to {DAYS}. You can extend an open"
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
    from comity.node.coalition.coalition_file import read_coalition
    from comity.node.coalition.file_verification import require_author, verified
    from comity.node.signing.context import now

    content = read_coalition(file)
    hand = at.hand().within(content.coalition)
    with naming(file):
        verified(content)
        require_author(content)
        if content.draft is None:
            raise ConfigError(_advice_without_draft(hand, content, file))
    require_open(hand, content, "propose")
    author = content.draft.header.member
    is_own = author == hand.config().member
    if not is_own and (days or reason):
        warn([f"Ignoring --days and --reason, because this draft was created by {author}."], strict=False)
    before = _proposed_until(hand, content.draft.id)
    # The node refuses a time after the longest one, and its clock may be behind.
    lasts = min((days or DAYS) * DAY_S, SIGNING_S_MAX - 60)
    until = now() + lasts if is_own and (days or not before) else 0
    value: Any = submit_draft(hand, content, until=until, reason=reason if is_own else "")

    def say(out: Console) -> None:
        _say_proposal(out, hand, value)
        if before and value["until"] > before:
            out.print(f"This draft had already been proposed. Its previous deadline was {when(before)}.")
        elif before:
            out.print("This draft had already been proposed. Its deadline is unchanged.")
            if is_own and days:
                out.print(
                    "To close the proposal early, run:", f"  comity coalition withdraw {value['draft'][:16]}"
                )

    show(value, at.as_json, say)


def _advice_without_draft(hand: SigningContext, content: CoalitionFile, file: Path) -> str:
    newest = len(content.epochs) - 1
    held = hand.coalition() if hand.home.coalition.exists() else None
    if content.epochs and (held is None or newest >= len(held.epochs)):
        return (
            f"There is nothing to propose, because epoch {newest} already has all required signatures. To"
            f" activate it, run: comity coalition join {word(file)} --home {hand.home.word}"
        )
    return (
        "The file does not contain a draft. Create one with a command such as `comity policy publish` or"
        " `comity coalition admit`."
    )


def _proposed_until(hand: SigningContext, draft: bytes) -> int:
    """The time until which a draft is proposed already; 0 if it is not, or not any more."""
    for proposal in hand.reader().proposals():
        if proposal["draft"] == draft.hex() and proposal["state"] != "ended":
            # A draft that nobody has proposed is open for the longest time.
            return proposal["until"] if proposal["until"] < proposal["drafted"] + SIGNING_S_MAX else 0
    return 0


def require_open(hand: SigningContext, file: CoalitionFile, deed: str) -> None:
    """Refuse a draft if this home has an epoch of its number already, or if its author has withdrawn it.

    Without ballots, a withdrawn draft may still be signed, with a warning. `deed` is `sign` or `propose`.
    """
    from comity.node.client import NodeError
    from comity.node.coalition.epoch_signing import is_by_ballot

    held = hand.coalition() if hand.home.coalition.exists() else None
    if held is None or file.draft is None or held.coalition != file.coalition:
        return
    number, again = file.draft.header.number, "To propose the change again, create a new draft."
    if number < len(held.epochs):
        is_it = held.epochs[number].id == file.draft.id
        which = "this draft" if is_it else "a different draft"
        raise ConfigError(
            (
                f"There is nothing to {deed}, because {which} was already adopted as epoch {number}."
                f" The active epoch is {len(held.epochs) - 1}."
            )
            + ("" if is_it else f". {again}")
        )
    known: list[EpochProposal] = []
    with suppress(NodeError, ConfigError):
        known = hand.reader().proposals()
    for proposal in known:
        if proposal["draft"] != file.draft.id.hex() or proposal["state"] != "withdrawn":
            continue
        if deed != "sign" or is_by_ballot(file.draft):
            raise ConfigError(f"There is nothing to {deed}, because the proposal was withdrawn. {again}")
        # Those who have signed it can sign no other draft, so the others must be able to finish it.
        warn(
            [
                (
                    f"{proposal['member']} has withdrawn this draft, but it will still take effect if all"
                    " members sign it."
                )
            ],
            strict=False,
        )


def require_proposal_file(hand: SigningContext, file: Path) -> None:
    """Refuse the path of a proposal's file that the node has removed, because the proposal is over."""
    from comity.node.node_dir.node_directory import NodeDirectory

    folders = {home.proposals.resolve() for home in (NodeDirectory(hand.home.path), *hand.home.coalitions())}
    if file.resolve().parent in folders and not file.exists():
        raise ConfigError(
            f"{file}: This proposal is no longer open. It was adopted, withdrawn, or superseded, or it has"
            " expired. To list open proposals, run:",
            command="comity coalition proposals",
        )


def submit_draft(
    hand: SigningContext, file: CoalitionFile, *, until: int = 0, reason: str = ""
) -> EpochProposal:
    """Give the newest epoch of a file to the running node, with its signatures and the records that it names."""
    from comity.node.client.governance_schemas import ProposalRequest
    from comity.node.coalition.signed_successors import note_sent

    newest = file.newest
    if newest is None:
        raise ConfigError("The file does not contain a configuration version (epoch).")
    held = {record.id for record in hand.coalition().records}
    lacked = (record for record in file.records if record.id not in held and record.header.kind != "epoch")
    draft, *records = (base64.b64encode(r.encoded()).decode() for r in (newest, *lacked))
    client = hand.operator()
    # Nothing leaves while no node answers.
    client.status()
    note_sent(hand.home, newest)
    return client.propose(ProposalRequest(draft, records, until, reason))


@command(
    app,
    "proposals",
    "comity coalition proposals",
    "comity coalition proposals --json",
    in_each=True,
)
def proposals(at: CommonOptions) -> None:
    """List proposed configuration versions (epochs), their deadlines, and who has signed or declined.

    The node stores a coalition file for each proposal in the `proposals` subdirectory of the node directory.
    Review a proposal with `comity coalition show FILE`, and sign it with `comity coalition sign FILE`.
    """
    hand = at.hand()
    entries = hand.reader().proposals()

    def say(out: Console) -> None:
        if not entries:
            out.print("No open proposals.")
            out.print(
                "When a new epoch takes effect, all other proposals are closed. If you still need one of"
                " those changes, create a new draft."
            )
        say_proposals(out, hand, entries)
        if sum(entry["state"] in ("signing", "ballot") for entry in entries) > 1:
            out.print("Only one of these proposals can take effect. The others will then be closed.")

    show([*entries], at.as_json, say)


@command(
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

    hand = at.hand()
    draft = _whole_draft_id(proposal, [entry["draft"] for entry in hand.reader().proposals()])
    value: Any = hand.operator().withdraw_proposal(ProposalWithdrawalRequest(draft, reason))
    show(value, at.as_json, lambda out: _say_proposal(out, hand, value))


def _whole_draft_id(text: str, drafts: Sequence[str]) -> str:
    """The id of the one proposal that begins with these digits. The file of a proposal has them as its name."""
    from comity.node.signing.context import PREFIX_MIN

    text = Path(text).stem if text.endswith(".toml") else text
    matches = [draft for draft in drafts if len(text) >= PREFIX_MIN and draft.startswith(text.lower())]
    if len(matches) != 1:
        open_ones = ", ".join(draft[:16] for draft in drafts) or "none"
        raise ConfigError(
            f"{len(matches) or 'No'} proposals match the ID prefix {text}. Open proposals: {open_ones}."
        )
    return matches[0]


_STATES: Final = {
    "signing": "is collecting signatures",
    "ballot": "has enough signatures and is being adopted by the nodes",
    "withdrawn": "was withdrawn",
    "ended": "expired without enough signatures",
}


def newcomers_of(proposal: EpochProposal) -> set[str]:
    return {change["member"] for change in proposal["changes"] if change["what"] == "joins"}


def say_proposals(out: Console, hand: SigningContext, proposals: Sequence[EpochProposal]) -> None:
    for proposal in proposals:
        _say_proposal(out, hand, proposal)


def _say_proposal(out: Console, hand: SigningContext, proposal: Any) -> None:
    from comity.node.maintenance.proposal_files import proposal_file

    why = f" ({proposal['reason']})" if proposal["reason"] else ""
    out.print(
        f"Epoch {proposal['epoch']}, proposed by {proposal['member']}{why}, {_STATES[proposal['state']]}."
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
    table(out, ("MEMBER", "RESPONSE"), rows, "No members have signed.")
    if proposal["state"] == "signing":
        out.print(f"The proposal requires signatures from {counted(proposal['needed'], 'member')}.")
        newcomers = newcomers_of(proposal)
        if beside := newcomers.intersection(proposal["signed"]):
            out.print(
                f"Signatures from new members do not count toward that number: {', '.join(sorted(beside))}."
            )
        if unsigned := newcomers.difference(proposal["signed"]):
            out.print(f"New members must also sign. Waiting for: {', '.join(sorted(unsigned))}.")
            out.print("Send them the draft file, and then propose the signed file that they return.")
        if len({*proposal["signed"], *proposal["missing"]} - newcomers - set(declined)) < proposal["needed"]:
            out.print("The proposal cannot collect enough signatures unless a member that declined signs it.")
    # A node that still runs an earlier release does not say this.
    if proposal.get("awaited"):
        out.print(
            "Not enough nodes have participated in the ballot. Waiting for:"
            f" {', '.join(proposal['awaited'])}."
        )
        out.print("To find out why, ask those members to run `comity node doctor`.")
    out.print(
        f"Draft {proposal['draft'][:16]}, created {when(proposal['drafted'])}. Open until"
        f" {when(proposal['until'])}."
    )
    if proposal["yours"]:
        file = word(proposal_file(hand.home, bytes.fromhex(proposal["draft"])))
        out.print(f"To review it:   comity coalition show {file}")
        out.print(f"To sign it:     comity coalition sign {file} --home {hand.home.word}")
        out.print(
            f"To decline it:  comity coalition withdraw {proposal['draft'][:16]} --home {hand.home.word}"
        )
