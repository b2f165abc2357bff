"""Implements `comity coalition new`, `show`, `join FILE`, `merge`, `roots`, and `list`.

The module also declares the options of `sign` and `join`.
"""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from comity.node.cli.membership.coalition_invite import AutomationOption, ExpectKeyOption
from comity.node.cli.membership.coalition_output import (
    RULE_WARNINGS_MAX,
    print_coalition_status,
    print_coalition_warnings,
    print_draft_changes,
    print_draft_summary,
    print_epoch_rules,
    print_first_step,
    print_roots_fingerprint,
    warn_if_draft_is_old,
)
from comity.node.cli.membership.coalition_proposals import require_proposal_file
from comity.node.cli.terminal.commands import create_command_group, register_command
from comity.node.cli.terminal.errors import prefix_errors_with_path
from comity.node.cli.terminal.formatting import shorten_id
from comity.node.cli.terminal.invocation import get_running_command
from comity.node.cli.terminal.options import (
    CommonOptions,
    DraftFileOption,
    ForceOption,
    JsonOption,
    NodeDaysOption,
    SigningOptions,
    declare_argument,
    declare_flag,
    declare_number_option,
    declare_option,
    require_unused_path,
)
from comity.node.cli.terminal.output import Console, print_output, show_lines, show_rows
from comity.node.messages.escaping import quote_for_shell
from comity.protocol.errors import ConfigError

if TYPE_CHECKING:
    from comity.node.coalition.coalition_file import CoalitionFile
    from comity.node.maintenance.joining import JoinResult
    from comity.node.signing.context import SigningContext

app = create_command_group("coalition", "Create, join, change, or leave a coalition.")

FileArgument = Annotated[
    Path | None,
    declare_argument(
        "FILE", "Path to a coalition file. Defaults to the coalition file in the node directory."
    ),
]
CardsOption = Annotated[
    list[Path],
    declare_option(
        "FILE",
        "A member's public identity file (card.toml), which lists its public keys and addresses. Repeat for"
        " each member.",
        "--card",
    ),
]
PolicyFiles = Annotated[
    list[Path] | None,
    declare_option(
        "FILE",
        "A policy file (TOML) that classifies assets and references a Cedar rules file. At least one is"
        " required. Can be repeated.",
        "--policy",
    ),
]
TaxonomyOption = Annotated[
    Path | None,
    declare_option(
        "FILE",
        "The taxonomy file (TOML) that defines the authority classes. Defaults to the taxonomy from"
        " `comity policy template`.",
    ),
]
QuorumOption = Annotated[
    int,
    declare_number_option(
        0,
        13,
        "Number of votes required for a decision. Use this to require more votes than the default minimum,"
        " which is, for example, 3 of 4 members or 5 of 7.",
    ),
]


@register_command(
    app,
    "new",
    "comity policy template site/",
    "comity coalition new --home NODE_DIR --name study --card north/card.toml --card south/card.toml"
    " --taxonomy site/taxonomy.toml --policy site/policy.toml --out coalition.toml",
    "comity coalition sign coalition.toml --home OTHER_DIR",
)
def new(
    at: SigningOptions,
    name: Annotated[
        str, declare_option("NAME", "A display name for the coalition. The name is not a unique identifier.")
    ],
    card: CardsOption,
    taxonomy: TaxonomyOption = None,
    policy: PolicyFiles = None,
    publisher: Annotated[
        list[str] | None,
        declare_option(
            "DOMAIN",
            "A member that the coalition trusts to publish reference values, which are the expected hashes"
            " of approved code and machines. Can be repeated.",
        ),
    ] = None,
    quorum: QuorumOption = 0,
    out: DraftFileOption = Path("coalition.toml"),
    force: ForceOption = False,
) -> None:
    """Draft and sign a new coalition, using each member's public identity file (card.toml).

    Send the resulting file to every member. Each member reviews it with `comity coalition show`, signs it
    with `comity coalition sign`, and passes it to the next member. Alternatively, members can sign separate
    copies in parallel, which you combine with `comity coalition merge`. Once all members have signed, each of
    them joins using the fully signed file.
    """
    from comity.node.cli.membership.draft_consequences import describe_newly_shared_assets
    from comity.node.coalition.cards import check_card_addresses, read_card, require_distinct_members
    from comity.node.coalition.coalition_file import write_coalition_file
    from comity.node.coalition.epoch_signing import draft_genesis, sign_draft
    from comity.node.coalition.epoch_view import summarize_coalition_status
    from comity.node.coalition.governance_files import lint_policies, read_policies, read_taxonomy
    from comity.node.coalition.name_warnings import check_policy_names, require_members
    from comity.node.coalition.warnings import build_file_warning
    from comity.node.signing.context import now

    require_unused_path(out, force=force)
    signing = at.load_signing_context()
    cards = [read_card(path) for path in card]
    require_distinct_members(cards)
    sources = read_policies(policy or ())
    classes = read_taxonomy(taxonomy)
    members = [founder.member for founder in cards]
    require_members("--publisher", publisher or (), members)
    identity = signing.load_organization_identity(at.organization_key, None)
    file = draft_genesis(
        name, cards, classes, sources, identity, now(), publishers=publisher or (), quorum=quorum
    )
    warnings = [
        *check_card_addresses(cards),
        *(
            build_file_warning(str(out), "assets_shared", sentence, "")
            for sentence in describe_newly_shared_assets(signing, file)
        ),
        *check_policy_names(
            policy or (), taxonomy, [founder.to_member_entry().to_member() for founder in cards]
        ),
        *lint_policies(sources, classes, file.draft),
    ]
    file = sign_draft(file, identity, read_card(signing.home.card), now())
    value = summarize_coalition_status(file) | {"file": str(out), "warnings": warnings}
    write_coalition_file(out, file, replace=force)
    print_output(value, at.as_json, lambda console: print_draft_summary(console, signing, value))


@register_command(
    app,
    "sign",
    "comity coalition show coalition.toml",
    "comity coalition sign coalition.toml",
    "comity coalition sign registry.example",
    "comity coalition sign --organization-key /media/stick/organization.pem",
    "comity coalition sign next.toml --undo",
)
def sign(
    at: SigningOptions,
    file: Annotated[
        Path | None,
        declare_argument(
            "FILE",
            "What to sign: a coalition file (which is updated in place) or the ID of a proposed"
            " configuration change. To sign a proposal that admits a new member, you can also pass that"
            " member's domain. If omitted, the command renews the node's certificates instead.",
        ),
    ] = None,
    days: NodeDaysOption = 365,
    out: Annotated[
        Path | None,
        declare_option(
            "FILE", "Write the signed file to this path instead of modifying the original.", "--out"
        ),
    ] = None,
    yes: Annotated[bool, declare_flag("--yes", "Sign without prompting for confirmation.")] = False,
    expect_key: ExpectKeyOption = "",
    force: ForceOption = False,
    undo: Annotated[
        bool,
        declare_flag(
            "--undo",
            "Undo your signature on a draft, and delete the signed FILE. Use this only if the signed draft"
            " has never left this machine.",
        ),
    ] = False,
    accept_loss: Annotated[
        bool,
        declare_flag(
            "--accept-loss",
            "Skip the confirmation prompt, even if a table would lose a protection.",
        ),
    ] = False,
) -> None:
    """Sign the configuration version (epoch) in a coalition file, and add a certificate for this node.

    Before signing with the organization key, the command shows what you are agreeing to. New members see all
    of the coalition's rules, and existing members see what the draft changes. To read the full text of the
    rules, run `comity coalition show --full`. In an interactive terminal, you are prompted for confirmation.
    Signing the same draft again has no effect.

    If you omit FILE, the command instead renews each of the node's certificates that expires within 30 days,
    in all of your coalitions.

    To undo your signature on a draft whose file you have already deleted, use --undo and pass the draft's ID
    instead of FILE.
    """
    from comity.node.cli.membership.certificate_renewal import renew_certificates
    from comity.node.cli.membership.coalition_sign import sign_file_or_proposal, undo_unsent_signature

    if file is None and expect_key:
        raise ConfigError("--expect-key requires the invitee's domain as the argument.")
    if file is None and (undo or out is not None):
        raise ConfigError("--undo and --out require a coalition file. Specify the file as the argument.")
    if file is None:
        renew_certificates(at, days)
    elif undo:
        undo_unsent_signature(at, file, yes=yes)
    else:
        require_unused_path(out, file, force=force)
        sign_file_or_proposal(at, file, days, out, expect_key, yes=yes, accept_loss=accept_loss)


@register_command(
    app,
    "show",
    "comity coalition show coalition.toml",
    "comity coalition show coalition.toml --full",
    "comity coalition show --json",
    per_coalition=True,
)
def show_file(
    at: CommonOptions,
    file: FileArgument = None,
    full: Annotated[bool, declare_flag("--full", "Include the full text of the rules.")] = False,
) -> None:
    """Show the members, rules, and signatures in a coalition file.

    Every record in the file is verified first. If the file contains a draft configuration version (epoch),
    the command shows the draft's rules and what they change. Otherwise, it shows the active rules.
    """
    from comity.node.coalition.coalition_file import read_coalition_file
    from comity.node.coalition.epoch_view import (
        list_draft_changes,
        summarize_coalition_status,
        summarize_epoch,
    )
    from comity.node.coalition.name_warnings import check_epoch_policies, lint_epoch_rules

    signing = at.load_signing_context()
    if file is not None:
        require_proposal_file(signing, file)
    content = read_coalition_file(file) if file is not None else signing.read_coalition_file()
    with prefix_errors_with_path(file or signing.home.coalition):
        status = summarize_coalition_status(content)
        newest = content.latest_epoch_or_draft
        governance = summarize_epoch(content, newest) if newest is not None else None
        changes = list_draft_changes(content)
        warnings = check_epoch_policies(content)
        policy_warnings = lint_epoch_rules(content)
    value = status | {"governance": governance, "changes": changes, "warnings": warnings + policy_warnings}

    def print_coalition(console: Console) -> None:
        print_coalition_status(console, value)
        warn_if_draft_is_old(console, content.draft)
        if governance is not None:
            console.print("")
            print_epoch_rules(console, governance, full=full)
            print_coalition_warnings(console, warnings)
            print_coalition_warnings(console, policy_warnings, RULE_WARNINGS_MAX)
        if content.draft is not None and content.epochs:
            console.print("")
            print_draft_changes(console, changes, len(content.epochs) - 1)

    print_output(value, at.as_json, print_coalition)


@register_command(
    app,
    "join",
    "comity coalition join CODE",
    "comity coalition join CODE --expect-key HEX --automation data-steward",
    "comity coalition join coalition.toml --home NODE_DIR",
    "comity coalition join coalition.toml --fingerprint FINGERPRINT",
    has_details=True,
)
def join(
    at: SigningOptions,
    file: Annotated[
        Path,
        declare_argument("CODE|FILE", "An invitation code, or a coalition file signed by all members."),
    ],
    rest: Annotated[
        list[str] | None,
        declare_argument(
            "PARTS", "The rest of the invitation code, if an email client has split it with spaces."
        ),
    ] = None,
    expect_key: ExpectKeyOption = "",
    automation: AutomationOption = "",
    fingerprint: Annotated[
        str | None,
        declare_option(
            "HEX",
            "The fingerprint that you expect the coalition to have. When joining with a coalition file, get"
            " the fingerprint from the other members, and pass at least the first 32 of its 64 hex digits."
            " When a script accepts an invitation created by `comity coalition invite --member`, pass the"
            " output of `comity coalition fingerprint` instead.",
        ),
    ] = None,
) -> None:
    """Join a coalition using an invitation code or a coalition file.

    With an invitation code, the command shows the inviter's key, the members, and the rules, and prompts you
    before signing. It then waits for the members to sign. You can interrupt it and run it again later. Your
    node does not need to be running. Settings that the inviter left at their standard values are summarized, unless
    you pass --verbose.

    With a coalition file, the command verifies the file and writes coalition.toml, roots.toml, and roots/ to
    the node directory. If the node already belongs to other coalitions, the new coalition's files are stored
    in a separate subdirectory.

    You can also use this command to update a coalition that you have already joined, by passing a file that
    contains a newer configuration version (epoch). A running node applies the update immediately.
    """
    from comity.node.coalition.invitation_code import looks_like_code

    code = " ".join((str(file), *(rest or ())))
    if looks_like_code(code) and not os.path.exists(code):  # noqa: PTH110  a code can be too long for a file name
        from comity.node.cli.membership.joining_by_code import join_by_code

        join_by_code(at, code, expect_key, fingerprint, automation)
    elif rest or expect_key or automation:
        raise ConfigError(
            "The argument is not an invitation code. To join with a coalition file, specify a single file"
            " and omit --expect-key and --automation."
        )
    else:
        _join_from_file(at, file, fingerprint)


def _join_from_file(at: CommonOptions, file: Path, fingerprint: str | None) -> None:
    from comity.node.coalition.epoch_view import summarize_coalition_status
    from comity.node.maintenance.joining import join_coalition

    signing = at.load_signing_context()
    with prefix_errors_with_path(file):
        joined = join_coalition(signing, file, fingerprint)
    signing = signing.with_coalition(joined.file.coalition)
    get_running_command().home = signing.home
    unjoined = joined.unsigned_epoch
    status = summarize_coalition_status(joined.file)
    value = status | {
        "home": str(signing.home.path),
        "roots": str(signing.home.roots),
        "changed": joined.changed,
        "not_joined": {"epoch": unjoined.epoch, "unsigned": list(unjoined.members)}
        if unjoined is not None
        else None,
        "node_told": joined.is_sent_to_node,
        "node_problem": joined.problem,
    }

    def print_result(console: Console) -> None:
        _print_join_result(console, signing, joined, value)
        if not (console.is_brief and value["complete"]):
            print_coalition_status(console, value, suggests_join=False)
        elif fingerprint is None and len(status["members"]) > 1:
            print_roots_fingerprint(console, value)
        print_first_step(console, _list_steps_after_joining(signing, joined, file))

    print_output(value, at.as_json, print_result)


def _print_join_result(out: Console, signing: SigningContext, joined: JoinResult, status: Any) -> None:
    epoch = status["epoch"]
    if joined.unsigned_epoch is not None:
        out.print(f"Joined only up to epoch {epoch}: {joined.unsigned_epoch}.")
    elif joined.changed:
        out.print(
            f"Joined {status['name']} at epoch {epoch} (members: {', '.join(joined.file.current_members)})."
        )
    if joined.changed:
        warn_if_draft_is_old(out, joined.file.epochs[-1])
        out.print_details(
            f"Wrote {signing.home.coalition} and {signing.home.roots}. Roots files for earlier epochs are in"
            " the roots/ directory next to them."
        )
    else:
        out.print(f"Nothing changed. The node in {signing.home.path} is already on epoch {epoch}.")
    if joined.is_sent_to_node:
        out.print(f"The running node is now on epoch {epoch}.")


def _list_steps_after_joining(signing: SigningContext, joined: JoinResult, file: Path) -> list[list[str]]:
    """Return the lines of each step that remains after joining with a file, starting with the most urgent."""
    from comity.node.cli.membership.invitation_steps import describe_node_step

    steps = [describe_node_step(signing, joined)]
    if joined.unsigned_epoch is not None:
        steps.insert(0, [joined.unsigned_epoch.next_steps])
    elif not joined.changed:
        advice = (
            f"{file} does not contain a newer epoch. If you have edited the rules, create a draft"
            " with your changes first:"
        )
        steps.insert(0, [advice, f"  comity policy publish POLICY --out {quote_for_shell(file)} --force"])
    if joined.is_additional:
        steps.append(_describe_credential_step(signing, joined.file))
    return steps


def _describe_credential_step(signing: SigningContext, file: CoalitionFile) -> list[str]:
    from comity.node.cli.membership.invitation_steps import list_workload_hints
    from comity.node.client.coalition_choice import get_coalition_label
    from comity.node.coalition.epoch_view import get_epoch_taxonomy
    from comity.node.coalition.memberships import list_memberships

    joined = {entry.home: entry.summary for entry in list_memberships(signing.home)}
    name = quote_for_shell(get_coalition_label(joined[signing.home], list(joined.values())))
    taxonomy = get_epoch_taxonomy(file, file.epochs[-1])
    names = [entry.name for entry in (taxonomy.classes if taxonomy else ()) if entry.name != "production"]
    classes = " or ".join(names[:4]) or "CLASS"
    return [
        (
            f"This node now belongs to {len(joined)} coalitions, and a run needs a credential in each one that votes on"
            f" it. Choose an authority class, such as {classes}, and issue one:"
        ),
        (
            f"  comity credential issue --coalition {name} --kind automation --node-key --subject automation/pipeline"
            " --class CLASS"
        ),
        *list_workload_hints(signing),
    ]


@register_command(
    app,
    "merge",
    "comity coalition merge coalition.toml from-south.toml from-board.toml",
    "comity coalition merge copies/north.toml copies/south.toml --out coalition.toml",
)
def merge(
    files: Annotated[
        list[Path],
        declare_argument(
            "FILE", "Signed copies of the same coalition file. The first file is updated in place."
        ),
    ],
    out: Annotated[
        Path | None,
        declare_option(
            "FILE", "Write the merged file to this path instead of modifying the first file.", "--out"
        ),
    ] = None,
    force: ForceOption = False,
    as_json: JsonOption = False,
) -> None:
    """Merge copies of a coalition file that members signed in parallel.

    Send the same draft to all members. Each member signs their copy with `comity coalition sign` and sends it
    back. The merged file contains the signatures and certificates from all copies. This command does not sign
    anything, so it does not need a key.
    """
    from comity.node.coalition.coalition_file import read_coalition_file, write_coalition_file
    from comity.node.coalition.epoch_view import summarize_coalition_status
    from comity.node.coalition.merging import CoalitionFileCopy, merge_coalition_files

    if len({path.resolve() for path in files}) < 2:  # noqa: PLR2004  merging needs at least two files
        raise ConfigError(
            "At least two different files are required to merge. Also specify the copies that the other"
            " members signed."
        )
    require_unused_path(out, *files, force=force)
    copies = [CoalitionFileCopy(str(path), read_coalition_file(path)) for path in files]
    merged = merge_coalition_files(copies)
    target = out or files[0]
    changed = replace(merged, made=copies[0].file.made) != copies[0].file
    value = summarize_coalition_status(merged) | {
        "file": str(target),
        "merged": list(map(str, files)),
        "changed": changed,
    }
    written = changed or target.resolve() != files[0].resolve()
    if written:
        write_coalition_file(target, merged)

    def print_result(console: Console) -> None:
        print_coalition_status(console, value)
        console.print(
            f"Wrote {target}."
            if written
            else f"Nothing changed. {files[0]} already contains everything in the other files."
        )

    print_output(value, as_json, print_result)


@register_command(
    app,
    "roots",
    "comity coalition roots --home NODE_DIR",
    "comity coalition roots --epoch 0 --out roots-0.toml",
)
def roots(
    at: CommonOptions,
    file: FileArgument = None,
    epoch: Annotated[
        int | None,
        typer.Option(
            min=0,
            metavar="N",
            help="Number of the configuration version (epoch) to export roots for. Defaults to the latest.",
        ),
    ] = None,
    out: Annotated[
        Path | None, declare_option("FILE", "Write the roots to this file instead of printing them.", "--out")
    ] = None,
    force: ForceOption = False,
) -> None:
    """Print a coalition's roots and their fingerprint.

    The roots are a public file that lets anyone verify the coalition's decisions. Each roots file refers to
    one configuration version (epoch), and can verify only bundles that include that version. To verify an
    older bundle, use --epoch to print the roots for an earlier version.
    """
    from comity.attestation.bundles.roots import compute_roots_fingerprint, format_roots
    from comity.node.coalition.coalition_file import read_coalition_file
    from comity.node.coalition.file_verification import verify_coalition_file
    from comity.node.node_dir.private_files import WORLD_READABLE, write_file

    require_unused_path(out, force=force)
    signing = at.load_signing_context()
    content = read_coalition_file(file) if file is not None else signing.read_coalition_file()
    with prefix_errors_with_path(file or signing.home.coalition):
        verify_coalition_file(content)
        pinned = content.build_roots(epoch)
    text = format_roots(pinned)
    value = {
        "name": pinned.name,
        "coalition": pinned.coalition.hex(),
        "epoch_number": pinned.epoch_number,
        "epoch": pinned.epoch.hex(),
        "made": pinned.made,
        "fingerprint": compute_roots_fingerprint(pinned).hex(),
        "file": str(out) if out is not None else "",
    }
    if out is None:
        show_lines(value, at.as_json, *text.splitlines())
    else:
        write_file(out, text.encode(), mode=WORLD_READABLE, replace=force)
        show_lines(value, at.as_json, f"Wrote {out} (fingerprint {value['fingerprint']})")


@register_command(app, "list", "comity coalition list", "comity coalition list --json")
def list_coalitions(at: CommonOptions) -> None:
    """List the coalitions that this node belongs to, and their members.

    The node does not need to be running. To select a coalition in other commands, pass its name or ID to
    --coalition.
    """
    from comity.node.coalition.memberships import list_all_coalitions, list_memberships

    signing = at.load_signing_context()
    signing.require_node_directory()
    rows: list[dict[str, Any]] = [
        {
            "name": entry.summary.name,
            "coalition": entry.summary.coalition,
            "part": entry.summary.part,
            "epoch": len(entry.file.epochs) - 1,
            "members": list(entry.file.current_members),
            "file": str(entry.home.coalition),
            "roots": str(entry.home.roots),
        }
        for entry in sorted(list_memberships(signing.home), key=lambda membership: membership.summary.name)
    ]
    listed = {row["coalition"] for row in rows}
    rows += [
        {"name": e.name, "coalition": e.coalition, "part": e.part, "epoch": -1, "members": []}
        | {"file": str(home.coalition), "roots": str(home.roots)}
        for home, e in list_all_coalitions(signing.home).items()
        if e.coalition not in listed
    ]
    show_rows(
        rows,
        at.as_json,
        ("NAME", "ID", "STATUS", "EPOCH", "MEMBERS"),
        lambda row: (
            row["name"],
            shorten_id(row["coalition"]),
            row["part"],
            row["epoch"] if row["members"] else "unknown",
            ", ".join(row["members"]),
        ),
        "This node does not belong to a coalition yet. To join one, run: comity coalition join FILE",
    )
