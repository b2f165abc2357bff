"""`comity code review`, `author`, `show`, `list` and `withdraw`: sign as a reviewer or author, and show who did."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from comity.node.cli.decisions.intent_words import say_intent
from comity.node.cli.terminal.commands import command, new_app
from comity.node.cli.terminal.errors import NEGATIVE, require_yes
from comity.node.cli.terminal.options import (
    CommonOptions,
    DaysOption,
    OutOption,
    PassphraseOption,
    PersonCredentialOption,
    PersonKeyOption,
    argument,
    flag,
    option,
)
from comity.node.cli.terminal.output import Console, show, show_lines, show_rows
from comity.node.cli.terminal.words import counted, minute, short, statement_text, when
from comity.node.messages.escaping import named
from comity.protocol.errors import ConfigError

if TYPE_CHECKING:
    from comity.node.signing.code_reviews import AssetSource, CodeSelection, StatementOptions
    from comity.node.signing.hand import Hand

app = new_app("code", "Review code, sign as its author, and show who did.")

FILES_SHOWN_MAX: Final = 20
"""Files of one asset that are printed. `--json` has all."""

NamesArgument = Annotated[
    list[str],
    argument(
        "ASSET...",
        "Assets, patterns, or '*' for all of the checkout. Name a partner's asset with its member. Or the id of an"
        " intent, for its outputs or for an agent's SQL.",
    ),
]
CheckoutOption = Annotated[Path, option("DIR", "Your checkout of the project.", "--checkout")]
FilesOption = Annotated[
    list[Path] | None,
    option(
        "FILE",
        "A file that defines the assets, if the search does not find it. For an agent's SQL that its node does not"
        " give: the output of `comity intent show --json` there.",
        "--file",
    ),
]
CommandOption = Annotated[
    str,
    option("COMMAND", "The command that `comity exec` runs. Give its intent file with --file.", "--command"),
]
YesOption = Annotated[bool, flag("--yes", "Sign without asking. Needed if there is no terminal.")]


@command(
    app,
    "review",
    "comity code review letters --key me.pem --credential CREDENTIAL",
    "comity code review clinic-north.example/letters --checkout ../theirs --key me.pem --credential CREDENTIAL",
    "comity code review '*' --forge-author ann --forge-reviewer bo --revision SHA --key ci.pem --credential CI --yes",
)
def review(
    at: CommonOptions,
    names: NamesArgument,
    key: PersonKeyOption,
    credential: PersonCredentialOption,
    checkout: CheckoutOption = Path(),
    file: FilesOption = None,
    words: CommandOption = "",
    days: DaysOption = 90,
    author: Annotated[
        list[str] | None, option("ID", "An author who has not signed, such as agent/coder.", "--author")
    ] = None,
    forge_author: Annotated[
        list[str] | None, option("NAME", "For CI: an author, as the forge recorded.", "--forge-author")
    ] = None,
    forge_reviewer: Annotated[
        list[str] | None, option("NAME", "For CI: a reviewer, as the forge recorded.", "--forge-reviewer")
    ] = None,
    revision: Annotated[str, option("SHA", "For CI: the commit that was reviewed.", "--revision")] = "",
    yes: YesOption = False,
    out: OutOption = None,
    passphrase_file: PassphraseOption = None,
) -> None:
    """Sign that you have reviewed the code of some assets. The review covers every run of that code until it ends.

    The command computes the code digests from your checkout, and runs none of its code. It shows the files, the
    authors, and the changes since the last review. It refuses a review that would not count, such as one of your own
    code. With a pattern, such assets are left out.

    CI signs under a credential of the kind automation, and says what its forge recorded. The record has the revision
    and the numbers of authors and reviewers, and none of their names.

    If a request waits with other code than the checkout has, the command says so before it asks.
    """
    from comity.node.signing.code_reviews import CodeSelection, StatementOptions, forge_parameters

    forge = forge_parameters(forge_author or [], forge_reviewer or [], revision)
    signing = StatementOptions("reviewed", key, credential, days, tuple(author or ()), forge, out)
    _sign(at, at.hand(passphrase_file), CodeSelection(names, checkout, file or [], words), signing, yes=yes)


@command(app, "author", "comity code author letters --key agent.pem --credential CREDENTIAL --yes")
def author(
    at: CommonOptions,
    names: NamesArgument,
    key: PersonKeyOption,
    credential: PersonCredentialOption,
    checkout: CheckoutOption = Path(),
    file: FilesOption = None,
    words: CommandOption = "",
    days: DaysOption = 90,
    yes: YesOption = False,
    out: OutOption = None,
    passphrase_file: PassphraseOption = None,
) -> None:
    """Sign that you wrote the code of some assets, as a person or as an agent.

    Code counts as an agent's unless a person of its organization has signed as its author, and no agent has. An author
    cannot review that code.
    """
    from comity.node.signing.code_reviews import CodeSelection, StatementOptions

    signing = StatementOptions("authored", key, credential, days, out=out)
    _sign(at, at.hand(passphrase_file), CodeSelection(names, checkout, file or [], words), signing, yes=yes)


def _sign(
    at: CommonOptions, hand: Hand, chosen: CodeSelection, signing: StatementOptions, *, yes: bool
) -> None:
    from comity.node.signing.code_reviews import plan_of, sign

    plan = plan_of(hand, chosen, signing)
    if not at.as_json:
        _say_code(Console(), plan.pieces)
        for note in plan.notes:
            Console().print(f"Note: {note}")
    if not yes and not at.can_ask:
        raise ConfigError(
            "nothing was signed, because nobody can be asked here: read the code (comity code show), then add --yes"
        )
    if not yes:
        require_yes(
            "Have you reviewed this code?" if signing.claim == "reviewed" else "Did you write this code?"
        )
    done, problems = sign(plan, signing)
    lines = [
        f"{'Reviewed' if signing.claim == 'reviewed' else 'Signed as the author'}: {statement['record']}, for"
        f" {statement['assets']} until {when(statement['not_after'])}"
        + (f", told {', '.join(statement['told'])}" if statement.get("told") else "")
        + (f", written to {statement['file']}" if "file" in statement else "")
        for statement in done
    ]
    problem = "; ".join(problems)
    value = {
        "statements": done,
        "code": [piece.look for piece in plan.pieces],
        "notes": [*plan.notes, *filter(None, (piece.look.get("note") for piece in plan.pieces))],
        "problem": problem,
    }
    show_lines(value, at.as_json, *lines, *(f"It changes nothing: {why}." for why in problems))
    if problem:
        raise typer.Exit(NEGATIVE)


@command(app, "show", "comity code show letters", "comity code show INTENT --json")
def show_code(
    at: CommonOptions,
    names: NamesArgument,
    checkout: CheckoutOption = Path(),
    file: FilesOption = None,
    words: CommandOption = "",
) -> None:
    """Show the digest, the files, the authors and the reviews of the code in a checkout or in an intent.

    Without a node, the command shows only the digests and the files of the checkout.
    """
    from comity.node.signing.code_reviews import CodeSelection, pieces_shown

    pieces = pieces_shown(at.hand(), CodeSelection(names, checkout, file or [], words))
    show([piece.look for piece in pieces], at.as_json, lambda out: _say_code(out, pieces))


def _say_code(out: Console, pieces: list[AssetSource]) -> None:
    if pieces and pieces[0].asked is not None:
        say_intent(out, pieces[0].asked)
    for piece in pieces:
        look = piece.look
        where = f", in the coalition {piece.coalition}" if piece.coalition else ""
        out.print(f"{look['asset']}: code {look['digest'] or 'unknown'}{where}")
        if (files := look["files"]) is not None:
            hidden, names = len(files) - FILES_SHOWN_MAX, ", ".join(map(named, files[:FILES_SHOWN_MAX]))
            more = f", and {hidden} more (--json)" if hidden > 0 else ""
            out.print(f"  {counted(len(files), 'file')}: {names}{more}")
        if "said" not in look:
            out.print("  authors and reviews: unknown without a node")
            continue
        agent = "; the code counts as an agent's" if look["by_agent"] else ""
        out.print(
            f"  authors: {', '.join(look['authors']) or 'nobody has signed'}{agent}", f"  {look['said']}"
        )
        for statement in look["statements"]:
            why = statement["why"]
            state = f"does not count: {why}" if why else f"until {when(statement['not_after'])}"
            out.print(f"  {short(statement['record'])}: {statement_text(statement)}, {state}")
        if look["note"]:
            out.print(f"  Note: {look['note']}")


@command(app, "list", "comity code list", "comity code list --json", in_each=True)
def list_code(at: CommonOptions) -> None:
    """List the newest 1,000 statements about authors and reviews of code.

    The state `in force` holds for the statement itself. `comity code show` says whether it counts for an asset.
    """
    show_rows(
        at.hand().reader().code_statements(),
        at.as_json,
        ("ASSETS", "STATEMENT", "STATE", "UNTIL", "RECORD"),
        lambda statement: (
            statement["assets"],
            statement_text(statement),
            "in force" if statement["state"] == "counts" else statement["state"],
            minute(statement["not_after"]),
            short(statement["record"]),
        ),
        "Nobody has signed a statement about code.",
    )


@command(app, "withdraw", "comity code withdraw RECORD --key me.pem --credential CREDENTIAL")
def withdraw(
    at: CommonOptions,
    record: Annotated[str, argument("RECORD", "The statement, as `comity code list` names it.")],
    key: PersonKeyOption,
    credential: PersonCredentialOption,
    out: OutOption = None,
    passphrase_file: PassphraseOption = None,
) -> None:
    """Withdraw your review, or your word that you wrote some code.

    The records that one command has signed for the same pattern are withdrawn together, in all coalitions. Past
    decisions stay valid, but a permit that needed the review cannot be started any more.
    """
    from comity.node.signing.code_reviews import take_back

    done, left = take_back(at.hand(passphrase_file), record, key, credential, out)
    lines = [f"Withdrew {', '.join(map(short, row['withdrawn']))} by {row['record']}" for row in done]
    lines += [f"Note: your statement {short(other)} about the same code is still in force" for other in left]
    show_lines({"withdrawn": done, "in_force": left}, at.as_json, *lines)
