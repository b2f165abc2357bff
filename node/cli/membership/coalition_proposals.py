"""`comity coalition propose`, `proposals`, `withdraw`: let the nodes pass on the draft of the next epoch."""

from __future__ import annotations

import base64
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

from comity.node.cli.terminal.commands import command, new_app
from comity.node.cli.terminal.errors import naming
from comity.node.cli.terminal.options import CommonOptions, argument, number, option
from comity.node.cli.terminal.output import Console, show, table, warn
from comity.node.cli.terminal.words import counted, when
from comity.node.clock import DAY_S
from comity.node.messages.escaping import word
from comity.protocol.errors import ConfigError
from comity.protocol.limits import SIGNING_S_MAX

if TYPE_CHECKING:
    from comity.node.client.governance_answers import EpochProposal
    from comity.node.coalition.coalition_file import CoalitionFile
    from comity.node.signing.hand import Hand

app = new_app()

DAYS: Final = 14
ReasonOption = Annotated[
    str,
    option(
        "CODE",
        "The reason, as a code in lower case, such as policy_changed or partner_silent.",
        "--reason",
    ),
]
ProposalArgument = Annotated[
    str, argument("PROPOSAL", "The id of the draft, at least its first 6 digits, or its file.")
]


@command(
    app,
    "propose",
    "comity coalition propose next.toml",
    "comity coalition propose next.toml --days 7 --reason partner_silent",
)
def propose(
    at: CommonOptions,
    file: Annotated[Path, argument("FILE", "The coalition file with the draft.")],
    days: Annotated[
        int | None,
        number(
            1,
            30,
            f"Days until the proposal ends. Default: {DAYS}. A proposal that is open can get more time, not less.",
            "--days",
        ),
    ] = None,
    reason: ReasonOption = "",
) -> None:
    """Propose a configuration version (epoch): the nodes pass the draft on, and every member is asked to sign it.

    Each member finds it with `comity coalition proposals`, in `comity waiting` and on the page. In a coalition with
    ballots, the nodes adopt the draft as soon as a quorum has signed it. Otherwise all members have to sign.
    """
    from comity.node.coalition.coalition_file import read_coalition
    from comity.node.coalition.verifying import require_author, verified
    from comity.node.signing.hand import now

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
        warn([f"{author} wrote this draft, so --days and --reason have no effect here"], strict=False)
    before = _proposed_until(hand, content.draft.id)
    # The node refuses a time after the longest one, and its clock may be behind.
    lasts = min((days or DAYS) * DAY_S, SIGNING_S_MAX - 60)
    until = now() + lasts if is_own and (days or not before) else 0
    value: Any = submit_draft(hand, content, until=until, reason=reason if is_own else "")

    def say(out: Console) -> None:
        _say_proposal(out, hand, value)
        if before and value["until"] > before:
            out.print(f"It was proposed before, and was open until {when(before)}.")
        elif before:
            out.print("It was proposed before, and stays open as long as it was.")
            if is_own and days:
                out.print(f"To end it earlier: comity coalition withdraw {value['draft'][:16]}")

    show(value, at.as_json, say)


def _advice_without_draft(hand: Hand, content: CoalitionFile, file: Path) -> str:
    newest = len(content.epochs) - 1
    held = hand.coalition() if hand.home.coalition.exists() else None
    if content.epochs and (held is None or newest >= len(held.epochs)):
        return (
            f"nobody has to sign epoch {newest} any more, so there is nothing to propose. Bring it into force:"
            f" comity coalition join {word(file)} --home {hand.home.word}"
        )
    return "the file has no draft. Make one, for example with `comity policy publish` or `comity coalition admit`"


def _proposed_until(hand: Hand, draft: bytes) -> int:
    """The time until which a draft is proposed already; 0 if it is not, or not any more."""
    for proposal in hand.reader().proposals():
        if proposal["draft"] == draft.hex() and proposal["state"] != "ended":
            # A draft that nobody has proposed is open for the longest time.
            return proposal["until"] if proposal["until"] < proposal["drafted"] + SIGNING_S_MAX else 0
    return 0


def require_open(hand: Hand, file: CoalitionFile, deed: str) -> None:
    """Refuse a draft if this home has an epoch of its number already, or if its author has withdrawn it.

    Without ballots, a withdrawn draft may still be signed, with a warning. `deed` is `sign` or `propose`.
    """
    from comity.node.client import NodeError
    from comity.node.coalition.founding import is_by_ballot

    held = hand.coalition() if hand.home.coalition.exists() else None
    if held is None or file.draft is None or held.coalition != file.coalition:
        return
    number, again = file.draft.header.number, "To propose the change again, draft it again"
    if number < len(held.epochs):
        is_it = held.epochs[number].id == file.draft.id
        which = "this draft is" if is_it else "another draft is"
        raise ConfigError(
            f"there is nothing to {deed}: {which} epoch {number}, and epoch {len(held.epochs) - 1} is in force"
            + ("" if is_it else f". {again}")
        )
    known: list[EpochProposal] = []
    with suppress(NodeError, ConfigError):
        known = hand.reader().proposals()
    for proposal in known:
        if proposal["draft"] != file.draft.id.hex() or proposal["state"] != "withdrawn":
            continue
        if deed != "sign" or is_by_ballot(file.draft):
            raise ConfigError(f"there is nothing to {deed}: the proposal was withdrawn. {again}")
        # Those who have signed it can sign no other draft, so the others must be able to finish it.
        warn([f"{proposal['member']} has withdrawn this draft. It still counts if all sign it"], strict=False)


def require_proposal_file(hand: Hand, file: Path) -> None:
    """Refuse the path of a proposal's file that the node has removed, because the proposal is over."""
    from comity.node.home.home import Home

    folders = {home.proposals.resolve() for home in (Home(hand.home.path), *hand.home.coalitions())}
    if file.resolve().parent in folders and not file.exists():
        raise ConfigError(
            f"{file}: this proposal is not open any more: it was chosen or withdrawn, another one was chosen, or it has"
            " ended. Open ones: comity coalition proposals"
        )


def submit_draft(hand: Hand, file: CoalitionFile, *, until: int = 0, reason: str = "") -> EpochProposal:
    """Give the newest epoch of a file to the running node, with its signatures and the records that it names."""
    from comity.node.client.governance_forms import ProposalForm
    from comity.node.coalition.signed_successors import note_sent

    newest = file.newest
    if newest is None:
        raise ConfigError("the file has no configuration version")
    held = {record.id for record in hand.coalition().records}
    lacked = (record for record in file.records if record.id not in held and record.header.kind != "epoch")
    draft, *records = (base64.b64encode(r.encoded()).decode() for r in (newest, *lacked))
    client = hand.operator()
    # Nothing leaves while no node answers.
    client.status()
    note_sent(hand.home, newest)
    return client.propose(ProposalForm(draft, records, until, reason))


@command(
    app,
    "proposals",
    "comity coalition proposals",
    "comity coalition proposals --json",
    in_each=True,
)
def proposals(at: CommonOptions) -> None:
    """List the proposed configuration versions (epochs), with their signatures, declines and deadlines.

    The node keeps a coalition file for each of them in the folder `proposals` of its node directory. Look at it with
    `comity coalition show FILE`, and sign it with `comity coalition sign FILE`.
    """
    hand = at.hand()
    entries = hand.reader().proposals()

    def say(out: Console) -> None:
        if not entries:
            out.print("No proposals are open.")
            out.print(
                "Proposals that were not chosen end with each new configuration version. Draft them again if you need"
                " them."
            )
        say_proposals(out, hand, entries)
        if sum(entry["state"] in ("signing", "ballot") for entry in entries) > 1:
            out.print("Only one of them comes into force, and the others end.")

    show([*entries], at.as_json, say)


@command(
    app,
    "withdraw",
    "comity coalition withdraw 3f9c21 --reason not_needed",
)
def withdraw(at: CommonOptions, proposal: ProposalArgument, reason: ReasonOption = "") -> None:
    """Withdraw a proposal of this organization, or decline one of another member.

    A withdrawn proposal does not come into force, unless the nodes have begun their ballot on it. A declined proposal
    still comes into force if enough other members sign it.
    """
    from comity.node.client.governance_forms import DeclineForm

    hand = at.hand()
    draft = _whole_draft_id(proposal, [entry["draft"] for entry in hand.reader().proposals()])
    value: Any = hand.operator().withdraw_proposal(DeclineForm(draft, reason))
    show(value, at.as_json, lambda out: _say_proposal(out, hand, value))


def _whole_draft_id(text: str, drafts: Sequence[str]) -> str:
    """The id of the one proposal that begins with these digits. The file of a proposal has them as its name."""
    from comity.node.signing.hand import PREFIX_MIN

    text = Path(text).stem if text.endswith(".toml") else text
    matches = [draft for draft in drafts if len(text) >= PREFIX_MIN and draft.startswith(text.lower())]
    if len(matches) != 1:
        open_ones = ", ".join(draft[:16] for draft in drafts) or "none"
        raise ConfigError(
            f"{text}: {len(matches) or 'no'} proposals have an id that begins so; open are: {open_ones}"
        )
    return matches[0]


_STATES: Final = {
    "signing": "is being signed",
    "ballot": "has enough signatures, and the nodes choose it",
    "withdrawn": "was withdrawn",
    "ended": "has ended without enough signatures",
}


def newcomers_of(proposal: EpochProposal) -> set[str]:
    return {change["member"] for change in proposal["changes"] if change["what"] == "joins"}


def say_proposals(out: Console, hand: Hand, proposals: Sequence[EpochProposal]) -> None:
    for proposal in proposals:
        _say_proposal(out, hand, proposal)


def _say_proposal(out: Console, hand: Hand, proposal: Any) -> None:
    from comity.node.maintenance.kept_proposals import proposal_file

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
        (member, f"signed, and {declined.pop(member)}" if member in declined else "signed")
        for member in proposal["signed"]
    ]
    rows += declined.items()
    rows += [(member, "not yet") for member in proposal["missing"] if member not in declined]
    table(out, ("MEMBER", "ANSWER"), rows, "Nobody has signed.")
    if proposal["state"] == "signing":
        out.print(f"It needs the signatures of {counted(proposal['needed'], 'member')}.")
        newcomers = newcomers_of(proposal)
        if beside := newcomers.intersection(proposal["signed"]):
            out.print(f"Signatures of newcomers do not count towards these: {', '.join(sorted(beside))}.")
        if unsigned := newcomers.difference(proposal["signed"]):
            out.print(f"Newcomers have to sign it, too. Not yet: {', '.join(sorted(unsigned))}.")
            out.print("Send them the file of the draft, and propose the file that they have signed.")
        if len({*proposal["signed"], *proposal["missing"]} - newcomers - set(declined)) < proposal["needed"]:
            out.print("It cannot get them, unless a member that declined signs after all.")
    # A node that still runs an earlier release does not say this.
    if proposal.get("awaited"):
        out.print(f"Too few nodes have taken part. Not yet: {', '.join(proposal['awaited'])}.")
        out.print("There, `comity node doctor` says why.")
    out.print(
        f"Draft {proposal['draft'][:16]}, of {when(proposal['drafted'])}. Open until {when(proposal['until'])}."
    )
    if proposal["yours"]:
        file = word(proposal_file(hand.home, bytes.fromhex(proposal["draft"])))
        out.print(f"To look at it:  comity coalition show {file}")
        out.print(f"To sign it:     comity coalition sign {file} --home {hand.home.word}")
        out.print(
            f"To decline it:  comity coalition withdraw {proposal['draft'][:16]} --home {hand.home.word}"
        )
