"""`comity preview start`, `accept` and `end`: a pull request's credential, its passed code, and its removal."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

from comity.node.cli.authority.credential import (
    AssetsOption,
    ClassesOption,
    PurposesOption,
    credential_warnings,
)
from comity.node.cli.terminal.commands import command, new_app
from comity.node.cli.terminal.errors import require_yes
from comity.node.cli.terminal.formatting import counted, short, when
from comity.node.cli.terminal.options import SigningOptions, argument, flag, number, option
from comity.node.cli.terminal.output import Console, show_lines, warn

if TYPE_CHECKING:
    from comity.node.signing.previews import PreviewContents

app = new_app("preview", "Test a pull request in an isolated preview environment, and clean up afterward.")

HOURS_MAX: Final = 72
"""Hours for which a preview can work at most: a weekend, and the day after it. Then it has to be started again."""
NameArgument = Annotated[str, argument("NAME", "The name of the preview, such as pr-12.")]


@command(app, "start", "comity preview start pr-12 --class data-steward")
def start(
    at: SigningOptions,
    name: NameArgument,
    authority_class: ClassesOption,
    asset: AssetsOption = None,
    purpose: PurposesOption = None,
    hours: Annotated[
        int, number(1, HOURS_MAX, "Number of hours until the preview's credential expires.")
    ] = HOURS_MAX,
) -> None:
    """Start a preview, in which runs write their own asset versions separately from production.

    The command issues a preview credential to your node. The credential grants no rights in production and
    expires automatically. Runs use this credential if the COMITY_PREVIEW environment variable is set to the
    preview's name. Dagster+ branch deployments also use it.
    """
    from comity.node.signing.counterparts import hands_of
    from comity.node.signing.credentials import CredentialOptions, sign_credential
    from comity.node.signing.previews import realm_named

    hand, realm = at.hand(), realm_named(name)
    wish = CredentialOptions(
        subject=realm,
        kind="automation",
        classes=tuple(authority_class),
        node_key=True,
        assets=tuple(asset or ()),
        purposes=tuple(purpose or ()),
        realms=(realm,),
        hours=hours,
    )
    hands = [hand] if at.coalition else hands_of(hand)
    (record, body), *others = signed = [
        sign_credential(h, wish, organization_key=at.organization_key) for h in hands
    ]
    warnings = [text for here in hands for text in credential_warnings(here, body, named=bool(asset))]
    warn(warnings, strict=False)
    done, *_ = [here.deliver(credential, None) for here, (credential, _) in zip(hands, signed, strict=True)]
    value = {"credential": record.id.hex(), "realm": realm, "not_after": body.not_after, **done}
    lines = [f"{realm} is active until {when(body.not_after)}, using credential {short(record.id.hex())}."]
    if others:
        lines.append(f"  The preview has a credential in each of {len(hands)} coalitions.")
    lines.append(f"  To run in this preview, set COMITY_PREVIEW={name}.")
    show_lines(value | {"warnings": warnings}, at.as_json, *lines)


@command(app, "accept", "comity preview accept pr-12")
def accept(
    at: SigningOptions,
    name: NameArgument,
    days: Annotated[
        int, number(1, 3_650, "Number of days for which this code may run in production.", "--days")
    ] = 90,
) -> None:
    """Mark a preview as passed by publishing the hash of its code and the asset versions it wrote.

    A policy can require code to pass a preview before it runs in production. Permits for production steps
    then cite the statement that this command signs. The command fails if any of the preview's steps is still
    waiting for a decision, or if any of its outputs was not materialized or was invalidated.
    """
    from comity.node.signing.previews import passed_preview, realm_named
    from comity.node.signing.reference_values import publisher_warnings, reference_record

    hand, realm = at.hand(), realm_named(name)
    trial = passed_preview(hand, realm)
    author = hand.organization(at.organization_key, hand.coalition_id())
    record = reference_record(author, trial.distributions, [trial.code], days=days, seen=trial.versions)
    done = hand.deliver(record, None)
    warnings = publisher_warnings(hand, author.member)
    warn(warnings, strict=False)
    value = {"code": trial.code, "assets": list(trial.assets), "warnings": warnings} | done
    assets = ", ".join(trial.assets)
    lines = [f"{realm} passed with code {short(trial.code)}, which materialized {assets}."]
    if not warnings:
        lines.append(f"  Production permits for this code will reference record {short(record.id.hex())}.")
    show_lines(value, at.as_json, *lines)


@command(app, "end", "comity preview end pr-12 --folder own", "comity preview end pr-12 --folder own --yes")
def end(
    at: SigningOptions,
    name: NameArgument,
    folder: Annotated[
        list[Path] | None,
        option(
            "DIR",
            "A data directory from which to delete the preview's data. Pass the directory that you use in"
            " production: the `base` directory of a GovernedFilesIOManager, the directory that contains a"
            " DuckDB database, or an output directory of `comity exec`. Production data is not deleted. May"
            " be repeated.",
        ),
    ] = None,
    yes: Annotated[bool, flag("--yes", "Skip the confirmation prompt.")] = False,
) -> None:
    """End a preview: revoke its credential, withdraw its undecided intents, and delete its data.

    The command first lists what it will delete and, in a terminal, asks for confirmation. It never changes
    production data or permissions. Records that the preview signed remain in the node's log.
    """
    from comity.node.signing import previews

    hand, realm = at.hand(), previews.realm_named(name)
    left = previews.preview_contents(hand, realm, folder or ())
    files, size = left.size()
    value: dict[str, Any] = {
        "realm": realm,
        "credentials": list(left.credentials),
        "workers": list(left.workers),
        "intents": list(left.intents),
        "folders": [str(path) for path in left.folders],
        "files": files,
        "bytes": size,
    }
    if not at.as_json:
        _say_end(Console(), realm, left, files, size, named=bool(folder))
    if not yes and at.can_ask:
        require_yes("End this preview?")
    previews.end(hand, left, at.organization_key)
    show_lines(value, at.as_json, f"Ended {realm}.")


def _say_end(out: Console, realm: str, left: PreviewContents, files: int, size: int, *, named: bool) -> None:
    out.print(f"Ending {realm} makes these changes:")
    for credential in left.credentials:
        out.print(f"  revoke credential {short(credential)}")
    for worker in left.workers:
        out.print(f"  revoke the token for worker {worker}")
    for intent in left.intents:
        out.print(f"  withdraw intent {short(intent)}")
    for folder in left.folders:
        out.print(f"  delete {folder}")
    if left.folders:
        out.print(f"  total: {counted(files, 'file')}, {counted(size, 'byte')}")
    if not (left.credentials or left.workers or left.intents or left.folders):
        out.print("  none: the preview has already been cleaned up, or was never started")
    if not named:
        out.print(
            "  No data will be deleted. To delete the preview's data, pass your IO manager's directory with"
            " --folder."
        )
