"""The `comity preview` commands: `start`, `accept`, and `end`.

They issue a credential for a pull request's preview, record that its code has passed, and remove the preview.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

from comity.libraries.phrases import format_count
from comity.node.cli.authority.credential import (
    AssetsOption,
    ClassesOption,
    PurposesOption,
    list_credential_warnings,
)
from comity.node.cli.terminal.commands import create_command_group, register_command
from comity.node.cli.terminal.errors import require_confirmation
from comity.node.cli.terminal.formatting import format_time, shorten_id
from comity.node.cli.terminal.options import (
    SigningOptions,
    declare_argument,
    declare_flag,
    declare_number_option,
    declare_option,
)
from comity.node.cli.terminal.output import Console, print_warnings, show_lines

if TYPE_CHECKING:
    from comity.node.signing.previews import PreviewContents

app = create_command_group(
    "preview", "Test a pull request in an isolated preview environment, and clean up afterward."
)

HOURS_MAX: Final = 72
"""The maximum lifetime of a preview, which covers a weekend and the following day. After that, the preview must be
started again.
"""
NameArgument = Annotated[str, declare_argument("NAME", "The name of the preview, such as pr-12.")]


@register_command(app, "start", "comity preview start pr-12 --class data-steward")
def start(
    at: SigningOptions,
    name: NameArgument,
    authority_class: ClassesOption,
    asset: AssetsOption = None,
    purpose: PurposesOption = None,
    hours: Annotated[
        int, declare_number_option(1, HOURS_MAX, "Number of hours until the preview's credential expires.")
    ] = HOURS_MAX,
) -> None:
    """Start a preview, in which runs write their own asset versions separately from production.

    The command issues a preview credential to your node. The credential grants no rights in production and
    expires automatically. Runs use this credential if the COMITY_PREVIEW environment variable is set to the
    preview's name. Dagster+ branch deployments also use it.
    """
    from comity.node.signing.counterparts import list_coalition_contexts
    from comity.node.signing.credentials import CredentialOptions, sign_credential
    from comity.node.signing.previews import build_preview_environment_name

    signing = at.load_signing_context()
    realm = build_preview_environment_name(name)
    options = CredentialOptions(
        subject=realm,
        kind="automation",
        classes=tuple(authority_class),
        node_key=True,
        assets=tuple(asset or ()),
        purposes=tuple(purpose or ()),
        realms=(realm,),
        hours=hours,
    )
    signing_contexts = [signing] if at.coalition else list_coalition_contexts(signing)
    (record, body), *others = signed = [
        sign_credential(h, options, organization_key=at.organization_key) for h in signing_contexts
    ]
    warnings = [
        text
        for coalition_signing in signing_contexts
        for text in list_credential_warnings(coalition_signing, body, named=bool(asset))
    ]
    print_warnings(warnings, strict=False)
    result, *_ = [
        coalition_signing.deliver(credential, None)
        for coalition_signing, (credential, _) in zip(signing_contexts, signed, strict=True)
    ]
    value = {"credential": record.id.hex(), "realm": realm, "not_after": body.not_after, **result}
    lines = [
        f"{realm} is active until {format_time(body.not_after)}, using credential {shorten_id(record.id.hex())}."
    ]
    if others:
        lines.append(f"  The preview has a credential in each of {len(signing_contexts)} coalitions.")
    lines.append(f"  To run in this preview, set COMITY_PREVIEW={name}.")
    show_lines(value | {"warnings": warnings}, at.as_json, *lines)


@register_command(app, "accept", "comity preview accept pr-12")
def accept(
    at: SigningOptions,
    name: NameArgument,
    days: Annotated[
        int,
        declare_number_option(
            1, 3_650, "Number of days for which this code may run in production.", "--days"
        ),
    ] = 90,
) -> None:
    """Mark a preview as passed by publishing the hash of its code and the asset versions it wrote.

    A policy can require code to pass a preview before it runs in production. Permits for production steps
    then cite the statement that this command signs. The command fails if any of the preview's steps is still
    waiting for a decision, or if any of its outputs was not materialized or was invalidated.
    """
    from comity.node.signing.previews import build_preview_environment_name, require_preview_passed
    from comity.node.signing.reference_values import list_publisher_warnings, sign_reference_values

    signing = at.load_signing_context()
    realm = build_preview_environment_name(name)
    preview_result = require_preview_passed(signing, realm)
    identity = signing.load_organization_identity(at.organization_key, signing.read_coalition_id())
    record = sign_reference_values(
        identity,
        preview_result.distributions,
        [preview_result.code],
        days=days,
        observed_versions=preview_result.versions,
    )
    result = signing.deliver(record, None)
    warnings = list_publisher_warnings(signing, identity.member)
    print_warnings(warnings, strict=False)
    value = {
        "code": preview_result.code,
        "assets": list(preview_result.assets),
        "warnings": warnings,
    } | result
    assets = ", ".join(preview_result.assets)
    lines = [f"{realm} passed with code {shorten_id(preview_result.code)}, which materialized {assets}."]
    if not warnings:
        lines.append(
            f"  Production permits for this code will reference record {shorten_id(record.id.hex())}."
        )
    show_lines(value, at.as_json, *lines)


@register_command(
    app, "end", "comity preview end pr-12 --folder own", "comity preview end pr-12 --folder own --yes"
)
def end(
    at: SigningOptions,
    name: NameArgument,
    folder: Annotated[
        list[Path] | None,
        declare_option(
            "DIR",
            "A data directory from which to delete the preview's data. Pass the directory that you use in"
            " production: the `base` directory of a GovernedFilesIOManager, the directory that contains a"
            " DuckDB database, or an output directory of `comity exec`. Production data is not deleted. May"
            " be repeated.",
        ),
    ] = None,
    yes: Annotated[bool, declare_flag("--yes", "Skip the confirmation prompt.")] = False,
) -> None:
    """End a preview: revoke its credential, withdraw its undecided intents, and delete its data.

    The command first lists what it will delete and, in a terminal, asks for confirmation. It never changes
    production data or permissions. Records that the preview signed remain in the node's log.
    """
    from comity.node.signing import previews

    signing = at.load_signing_context()
    realm = previews.build_preview_environment_name(name)
    contents = previews.find_preview_contents(signing, realm, folder or ())
    files, size = contents.compute_size()
    value: dict[str, Any] = {
        "realm": realm,
        "credentials": list(contents.credentials),
        "workers": list(contents.workers),
        "intents": list(contents.intents),
        "folders": [str(path) for path in contents.folders],
        "files": files,
        "bytes": size,
    }
    if not at.as_json:
        _print_cleanup_plan(Console(), realm, contents, files, size, named=bool(folder))
    if not yes and at.is_interactive:
        require_confirmation("End this preview?")
    previews.tear_down_preview(signing, contents, at.organization_key)
    show_lines(value, at.as_json, f"Ended {realm}.")


def _print_cleanup_plan(
    out: Console, realm: str, contents: PreviewContents, files: int, size: int, *, named: bool
) -> None:
    out.print(f"Ending {realm} makes these changes:")
    for credential in contents.credentials:
        out.print(f"  revoke credential {shorten_id(credential)}")
    for worker in contents.workers:
        out.print(f"  revoke the token for worker {worker}")
    for intent in contents.intents:
        out.print(f"  withdraw intent {shorten_id(intent)}")
    for folder in contents.folders:
        out.print(f"  delete {folder}")
    if contents.folders:
        out.print(f"  total: {format_count(files, 'file')}, {format_count(size, 'byte')}")
    if not (contents.credentials or contents.workers or contents.intents or contents.folders):
        out.print("  none: the preview has already been cleaned up, or was never started")
    if not named:
        out.print(
            "  No data will be deleted. To delete the preview's data, pass your IO manager's directory with"
            " --folder."
        )
