"""`comity code review`, `author`, `show`, `list` and `withdraw`: sign as a reviewer or author, and show who did."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from comity.node.cli.decisions.intent_output import say_intent
from comity.node.cli.terminal.commands import command, new_app
from comity.node.cli.terminal.errors import NEGATIVE, require_yes
from comity.node.cli.terminal.formatting import counted, minute, short, statement_text, when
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
from comity.node.messages.escaping import named
from comity.protocol.errors import ConfigError

if TYPE_CHECKING:
    from comity.node.signing.code_reviews import AssetSource, CodeSelection, StatementOptions
    from comity.node.signing.context import SigningContext

app = new_app("code", "Sign code reviews and authorship statements, and show who has signed them.")

FILES_SHOWN_MAX: Final = 20
"""Files of one asset that are printed. `--json` has all."""

NamesArgument = Annotated[
    list[str],
    argument(
        "ASSET...",
        "Asset names, patterns, or '*' for every asset in the checkout. Prefix a partner's asset with the"
        " partner's domain. You can also pass an intent ID, which selects the code for that intent's"
        " outputs or, for an agent's query, its SQL.",
    ),
]
CheckoutOption = Annotated[Path, option("DIR", "Path to your checkout of the project.", "--checkout")]
FilesOption = Annotated[
    list[Path] | None,
    option(
        "FILE",
        "The file that defines the assets, if Comity cannot find it automatically. If you selected an"
        " agent's query and its SQL cannot be fetched from the agent's node, run `comity intent show"
        " --json` on that node, save the output to a file, and pass that file.",
        "--file",
    ),
]
CommandOption = Annotated[
    str,
    option(
        "COMMAND",
        "For an asset written by `comity exec`, the command that produces it. Also pass the step's intent"
        " file with --file.",
        "--command",
    ),
]
YesOption = Annotated[
    bool, flag("--yes", "Sign without prompting for confirmation. Required when not running in a terminal.")
]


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
        list[str] | None,
        option(
            "ID",
            "A person or agent, such as agent/coder, who wrote the code but has not declared that with"
            " `comity code author`.",
            "--author",
        ),
    ] = None,
    forge_author: Annotated[
        list[str] | None,
        option("NAME", "For CI: an author, as recorded by your Git host (such as GitHub).", "--forge-author"),
    ] = None,
    forge_reviewer: Annotated[
        list[str] | None,
        option(
            "NAME", "For CI: a reviewer, as recorded by your Git host (such as GitHub).", "--forge-reviewer"
        ),
    ] = None,
    revision: Annotated[str, option("SHA", "For CI: the commit that was reviewed.", "--revision")] = "",
    yes: YesOption = False,
    out: OutOption = None,
    passphrase_file: PassphraseOption = None,
) -> None:
    """Sign a statement that you have reviewed the code of one or more assets.

    The review covers every run of that code until the review expires. The command computes the code digests
    from your checkout without running any of the code. It shows the files, the authors, and the changes since
    the last review.

    The command fails if your review of an asset would be invalid, for example because you wrote the code
    yourself. If you selected the assets with a pattern, the command skips such assets instead of failing.

    To record a pull request review from CI, sign with an automation credential, and use --forge-author,
    --forge-reviewer, and --revision to pass the details from your Git host. The signed record contains the
    revision and the number of authors and reviewers, but not their names.

    If a step that is waiting to run uses different code than your checkout, the command warns you before it
    asks for confirmation.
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
    """Sign a statement that you, as a person or an agent, wrote the code of one or more assets.

    By default, Comity assumes that code was written by an AI agent. Code counts as human-written only if a
    person in the organization that runs it has signed as its author, and no agent has done so. Authors cannot
    review their own code.
    """
    from comity.node.signing.code_reviews import CodeSelection, StatementOptions

    signing = StatementOptions("authored", key, credential, days, out=out)
    _sign(at, at.hand(passphrase_file), CodeSelection(names, checkout, file or [], words), signing, yes=yes)


def _sign(
    at: CommonOptions, hand: SigningContext, chosen: CodeSelection, signing: StatementOptions, *, yes: bool
) -> None:
    from comity.node.signing.code_reviews import plan_of, sign

    plan = plan_of(hand, chosen, signing)
    if not at.as_json:
        _say_code(Console(), plan.pieces)
        for note in plan.notes:
            Console().print(f"Note: {note}")
    if not yes and not at.can_ask:
        raise ConfigError(
            "Nothing was signed, because Comity cannot prompt for confirmation here. Inspect the code with"
            " `comity code show`, then rerun this command with --yes."
        )
    if not yes:
        require_yes(
            "Have you reviewed this code?" if signing.claim == "reviewed" else "Did you write this code?"
        )
    done, problems = sign(plan, signing)
    lines = [
        (
            f"{'Reviewed' if signing.claim == 'reviewed' else 'Signed as the author'}:"
            f" {statement['record']}, for {statement['assets']}, valid until {when(statement['not_after'])}"
        )
        + (f", sent to {', '.join(statement['told'])}" if statement.get("told") else "")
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
    show_lines(value, at.as_json, *lines, *(f"This statement has no effect: {why}." for why in problems))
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
    """Show the digest, files, authors, and reviews of the code in a checkout or an intent.

    If no node is available, the command shows only the digests and files of the checkout.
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
            more = f", and {hidden} more (use --json to list all)" if hidden > 0 else ""
            out.print(f"  {counted(len(files), 'file')}: {names}{more}")
        if "said" not in look:
            out.print("  authors and reviews: unknown, because no node is available")
            continue
        agent = "; the code is treated as agent-written" if look["by_agent"] else ""
        out.print(
            f"  authors: {', '.join(look['authors']) or 'no one has signed'}{agent}", f"  {look['said']}"
        )
        for statement in look["statements"]:
            why = statement["why"]
            state = f"not valid: {why}" if why else f"valid until {when(statement['not_after'])}"
            out.print(f"  {short(statement['record'])}: {statement_text(statement)}, {state}")
        if look["note"]:
            out.print(f"  Note: {look['note']}")


@command(app, "list", "comity code list", "comity code list --json", in_each=True)
def list_code(at: CommonOptions) -> None:
    """List the 1,000 most recent code review and authorship statements.

    The status `active` means that a review or authorship statement is valid, but not necessarily that it
    covers an asset's current code. To see which statements apply to an asset, run `comity code show`.
    """
    show_rows(
        at.hand().reader().code_statements(),
        at.as_json,
        ("ASSETS", "STATEMENT", "STATE", "EXPIRES", "RECORD"),
        lambda statement: (
            statement["assets"],
            statement_text(statement),
            "active" if statement["state"] == "counts" else statement["state"],
            minute(statement["not_after"]),
            short(statement["record"]),
        ),
        "No code review or authorship statements have been signed.",
    )


@command(app, "withdraw", "comity code withdraw RECORD --key me.pem --credential CREDENTIAL")
def withdraw(
    at: CommonOptions,
    record: Annotated[str, argument("RECORD", "ID of the statement, as shown by `comity code list`.")],
    key: PersonKeyOption,
    credential: PersonCredentialOption,
    out: OutOption = None,
    passphrase_file: PassphraseOption = None,
) -> None:
    """Withdraw your code review or authorship statement.

    The statement is withdrawn in every coalition, together with any other statements that the same command
    signed for the same asset name or pattern. Past decisions remain valid, but no new work can start under a
    permit that required the review.
    """
    from comity.node.signing.code_reviews import take_back

    done, left = take_back(at.hand(passphrase_file), record, key, credential, out)
    lines = [
        f"Withdrew {', '.join(map(short, row['withdrawn']))} (revocation {row['record']})" for row in done
    ]
    lines += [f"Note: your statement {short(other)} about the same code is still active." for other in left]
    show_lines({"withdrawn": done, "in_force": left}, at.as_json, *lines)
