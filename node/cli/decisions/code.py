"""Implements `comity code review`, `author`, `show`, `list`, and `withdraw`.

These commands let people and agents sign as the reviewers or authors of code, and show who has signed.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from comity.libraries.phrases import format_count
from comity.node.cli.decisions.intent_output import print_intent
from comity.node.cli.terminal.commands import create_command_group, register_command
from comity.node.cli.terminal.errors import NEGATIVE, require_confirmation
from comity.node.cli.terminal.formatting import (
    format_code_statement,
    format_time,
    format_time_to_minute,
    shorten_id,
)
from comity.node.cli.terminal.options import (
    CommonOptions,
    DaysOption,
    OutOption,
    PassphraseOption,
    PersonCredentialOption,
    PersonKeyOption,
    declare_argument,
    declare_flag,
    declare_option,
)
from comity.node.cli.terminal.output import Console, print_output, show_lines, show_rows
from comity.node.messages.escaping import quote_if_needed
from comity.protocol.errors import ConfigError

if TYPE_CHECKING:
    from comity.node.signing.code_reviews import AssetSource, CodeSelection, StatementOptions
    from comity.node.signing.context import SigningContext

app = create_command_group(
    "code", "Sign code reviews and authorship statements, and show who has signed them."
)

FILES_SHOWN_MAX: Final = 20
"""The maximum number of files to print for one asset. `--json` output lists all of them."""

NamesArgument = Annotated[
    list[str],
    declare_argument(
        "ASSET...",
        "Asset names, patterns, or '*' for every asset in the checkout. Prefix a partner's asset with the"
        " partner's domain. You can also pass an intent ID, which selects the code for that intent's"
        " outputs or, for an agent's query, its SQL.",
    ),
]
CheckoutOption = Annotated[Path, declare_option("DIR", "Path to your checkout of the project.", "--checkout")]
FilesOption = Annotated[
    list[Path] | None,
    declare_option(
        "FILE",
        "The file that defines the assets, if Comity cannot find it automatically. If you selected an"
        " agent's query and its SQL cannot be fetched from the agent's node, run `comity intent show"
        " --json` on that node, save the output to a file, and pass that file.",
        "--file",
    ),
]
CommandOption = Annotated[
    str,
    declare_option(
        "COMMAND",
        "For an asset written by `comity exec`, the command that produces it. Also pass the step's intent"
        " file with --file.",
        "--command",
    ),
]
YesOption = Annotated[
    bool,
    declare_flag(
        "--yes", "Sign without prompting for confirmation. Required when not running in a terminal."
    ),
]


@register_command(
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
        declare_option(
            "ID",
            "A person or agent, such as agent/coder, who wrote the code but has not declared that with"
            " `comity code author`.",
            "--author",
        ),
    ] = None,
    forge_author: Annotated[
        list[str] | None,
        declare_option(
            "NAME", "For CI: an author, as recorded by your Git host (such as GitHub).", "--forge-author"
        ),
    ] = None,
    forge_reviewer: Annotated[
        list[str] | None,
        declare_option(
            "NAME", "For CI: a reviewer, as recorded by your Git host (such as GitHub).", "--forge-reviewer"
        ),
    ] = None,
    revision: Annotated[
        str, declare_option("SHA", "For CI: the commit that was reviewed.", "--revision")
    ] = "",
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
    from comity.node.signing.code_reviews import CodeSelection, StatementOptions, build_forge_parameters

    forge = build_forge_parameters(forge_author or [], forge_reviewer or [], revision)
    options = StatementOptions("reviewed", key, credential, days, tuple(author or ()), forge, out)
    _confirm_and_sign_statements(
        at,
        at.load_signing_context(passphrase_file),
        CodeSelection(names, checkout, file or [], words),
        options,
        yes=yes,
    )


@register_command(app, "author", "comity code author letters --key agent.pem --credential CREDENTIAL --yes")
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

    options = StatementOptions("authored", key, credential, days, out=out)
    _confirm_and_sign_statements(
        at,
        at.load_signing_context(passphrase_file),
        CodeSelection(names, checkout, file or [], words),
        options,
        yes=yes,
    )


def _confirm_and_sign_statements(
    at: CommonOptions,
    signing: SigningContext,
    selection: CodeSelection,
    options: StatementOptions,
    *,
    yes: bool,
) -> None:
    from comity.node.signing.code_reviews import build_signing_plan, sign_and_deliver_statements

    plan = build_signing_plan(signing, selection, options)
    if not at.as_json:
        _print_code_details(Console(), plan.sources)
        for note in plan.notes:
            Console().print(f"Note: {note}")
    if not yes and not at.is_interactive:
        raise ConfigError(
            "Nothing was signed, because Comity cannot prompt for confirmation here. Inspect the code with"
            " `comity code show`, then rerun this command with --yes."
        )
    if not yes:
        require_confirmation(
            "Have you reviewed this code?" if options.claim == "reviewed" else "Did you write this code?"
        )
    statements, problems = sign_and_deliver_statements(plan, options)
    lines = [
        (
            f"{'Reviewed' if options.claim == 'reviewed' else 'Signed as the author'}:"
            f" {statement['record']}, for {statement['assets']}, valid until {format_time(statement['not_after'])}"
        )
        + (f", sent to {', '.join(statement['told'])}" if statement.get("told") else "")
        + (f", written to {statement['file']}" if "file" in statement else "")
        for statement in statements
    ]
    problem = "; ".join(problems)
    value = {
        "statements": statements,
        "code": [source.code_details for source in plan.sources],
        "notes": [*plan.notes, *filter(None, (source.code_details.get("note") for source in plan.sources))],
        "problem": problem,
    }
    show_lines(value, at.as_json, *lines, *(f"This statement has no effect: {why}." for why in problems))
    if problem:
        raise typer.Exit(NEGATIVE)


@register_command(app, "show", "comity code show letters", "comity code show INTENT --json")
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
    from comity.node.signing.code_reviews import CodeSelection, find_sources_to_show

    sources = find_sources_to_show(
        at.load_signing_context(), CodeSelection(names, checkout, file or [], words)
    )
    print_output(
        [source.code_details for source in sources], at.as_json, lambda out: _print_code_details(out, sources)
    )


def _print_code_details(out: Console, sources: list[AssetSource]) -> None:
    if sources and sources[0].intent is not None:
        print_intent(out, sources[0].intent)
    for source in sources:
        details = source.code_details
        where = f", in the coalition {source.coalition}" if source.coalition else ""
        out.print(f"{details['asset']}: code {details['digest'] or 'unknown'}{where}")
        if (files := details["files"]) is not None:
            hidden = len(files) - FILES_SHOWN_MAX
            names = ", ".join(map(quote_if_needed, files[:FILES_SHOWN_MAX]))
            more = f", and {hidden} more (use --json to list all)" if hidden > 0 else ""
            out.print(f"  {format_count(len(files), 'file')}: {names}{more}")
        if "said" not in details:
            out.print("  authors and reviews: unknown, because no node is available")
            continue
        agent = "; the code is treated as agent-written" if details["by_agent"] else ""
        out.print(
            f"  authors: {', '.join(details['authors']) or 'no one has signed'}{agent}",
            f"  {details['said']}",
        )
        for statement in details["statements"]:
            why = statement["why"]
            state = f"not valid: {why}" if why else f"valid until {format_time(statement['not_after'])}"
            out.print(f"  {shorten_id(statement['record'])}: {format_code_statement(statement)}, {state}")
        if details["note"]:
            out.print(f"  Note: {details['note']}")


@register_command(app, "list", "comity code list", "comity code list --json", per_coalition=True)
def list_code(at: CommonOptions) -> None:
    """List the 1,000 most recent code review and authorship statements.

    The status `active` means that a review or authorship statement is valid, but not necessarily that it
    covers an asset's current code. To see which statements apply to an asset, run `comity code show`.
    """
    show_rows(
        at.load_signing_context().create_reader_client().list_code_statements(),
        at.as_json,
        ("ASSETS", "STATEMENT", "STATE", "EXPIRES", "RECORD"),
        lambda statement: (
            statement["assets"],
            format_code_statement(statement),
            "active" if statement["state"] == "counts" else statement["state"],
            format_time_to_minute(statement["not_after"]),
            shorten_id(statement["record"]),
        ),
        "No code review or authorship statements have been signed.",
    )


@register_command(app, "withdraw", "comity code withdraw RECORD --key me.pem --credential CREDENTIAL")
def withdraw(
    at: CommonOptions,
    record: Annotated[
        str, declare_argument("RECORD", "ID of the statement, as shown by `comity code list`.")
    ],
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
    from comity.node.signing.code_reviews import withdraw_code_statement

    revocations, still_active = withdraw_code_statement(
        at.load_signing_context(passphrase_file), record, key, credential, out
    )
    lines = [
        f"Withdrew {', '.join(map(shorten_id, row['withdrawn']))} (revocation {row['record']})"
        for row in revocations
    ]
    lines += [
        f"Note: your statement {shorten_id(other)} about the same code is still active."
        for other in still_active
    ]
    show_lines({"withdrawn": revocations, "in_force": still_active}, at.as_json, *lines)
