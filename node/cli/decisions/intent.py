"""Implements `comity intent`, which explains, lists, shows, and withdraws intents."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import asdict, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from comity.node.cli.decisions.intent_output import (
    ID_DIGITS,
    RUN_DIGITS,
    format_asset_partitions,
    format_intent_status,
    print_dry_run_result,
    print_intent,
)
from comity.node.cli.terminal.commands import create_command_group, register_command
from comity.node.cli.terminal.errors import NEGATIVE
from comity.node.cli.terminal.formatting import format_time_to_minute
from comity.node.cli.terminal.listing import fetch_page, resolve_asset_pattern, show_page_as_table
from comity.node.cli.terminal.options import (
    CommonOptions,
    DraftPoliciesOption,
    DraftTaxonomyOption,
    IntentArgument,
    ListOptions,
    RunCredentialOption,
    TicketOption,
    declare_number_option,
    declare_option,
)
from comity.node.cli.terminal.output import print_output, print_warnings, show_lines
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.name_escaping import qualify_asset_pattern

if TYPE_CHECKING:
    from comity.node.client.responses import IntentSummary
    from comity.node.signing.context import SigningContext
    from comity.node.signing.step_options import StepOptions


app = create_command_group("intent", "List, inspect, dry-run, and withdraw intents (requests to run a step).")


ColumnsOption = Annotated[
    list[str] | None,
    declare_option("NAME", "A column in the declared schema of the step's outputs. May be repeated."),
]
InputsOption = Annotated[
    list[str] | None,
    declare_option(
        "ASSET[@PARTITION]",
        "An asset that the step reads. Prefix a partner's asset with the partner's domain. If you omit"
        " @PARTITION for a partitioned asset, the command uses the partition that matches the output's, or"
        " all partitions if none matches. May be repeated.",
        "--input",
    ),
]
TierOption = Annotated[
    int | None,
    declare_number_option(
        0,
        3,
        "Trust tier to assume for the step. Defaults to 1, which is the usual tier of Dagster and Python"
        " steps.",
    ),
]
ReversibleOption = Annotated[
    bool | None,
    typer.Option(
        "--reversible/--irreversible",
        help=(
            "Whether to assume that the output store can restore the previous version. Defaults to"
            " --reversible."
        ),
        show_default=False,
    ),
]
IsolatesOption = Annotated[
    bool | None,
    typer.Option(
        "--isolated/--not-isolated",
        help=(
            "Whether to assume that the output store can write a result to an isolated location that"
            " readers don't see. Defaults to --isolated."
        ),
        show_default=False,
    ),
]
ExplainStepOption = Annotated[
    Path | None,
    declare_option(
        "FILE",
        "A JSON file that describes the step, in the same format that a pipeline sends to its node. Values"
        " from the other options are added to those in the file.",
    ),
]
AssetOption = Annotated[
    list[str] | None,
    declare_option(
        "ASSET[@PARTITION]", "Name of an asset that the step writes, such as `released`. May be repeated."
    ),
]
PurposeOption = Annotated[
    str, declare_option("NAME", "Purpose of the step. Defaults to the purpose in the node's settings.")
]


@register_command(
    app,
    "explain",
    "comity intent explain --asset partner_export --input patients --purpose research",
    "comity intent explain --asset report --partition 2026-01 --input orders@2026-01-01 --input orders@2026-01-02",
    "comity intent explain --step step.json --json",
    "comity intent explain --asset partner_export --input patients --policy site/policy.toml",
    has_details=True,
)
def explain(
    at: CommonOptions,
    step: ExplainStepOption = None,
    asset: AssetOption = None,
    partition: Annotated[
        str, declare_option("KEY", "Partition to use for outputs that don't specify one.")
    ] = "",
    column: ColumnsOption = None,
    input_asset: InputsOption = None,
    purpose: PurposeOption = "",
    credential: RunCredentialOption = "",
    ticket_file: TicketOption = None,
    run: Annotated[
        str, declare_option("ID", "Run that the step belongs to. Defaults to the run in the launch ticket.")
    ] = "",
    job: Annotated[
        str, declare_option("NAME", "Job that the run belongs to. Defaults to the job in the launch ticket.")
    ] = "",
    tier: TierOption = None,
    reversible: ReversibleOption = None,
    apart: IsolatesOption = None,
    policy: DraftPoliciesOption = None,
    taxonomy: DraftTaxonomyOption = None,
) -> None:
    """Show how a step would be decided right now, and what it still needs.

    This is a dry run: nothing is submitted, stored, or sent. The command exits with status 1 if the step
    would not run.

    The command does not inspect your code or storage. It assumes a typical Dagster step, whose code Comity
    has measured and whose IO manager retains earlier versions of its outputs. If you pass a file with --step,
    the values in that file replace these assumptions.

    With --policy, the node evaluates the step against the specified draft policies instead of the active
    ones, so you can test them before anyone signs them. Inputs that have not been written yet are assumed to
    exist, with the classes that the draft policies assign to them.
    """
    from comity.node.signing.known_names import list_requested_purpose_warnings
    from comity.node.signing.step_options import StepOptions, build_step_request

    signing = at.load_signing_context()
    options = StepOptions(
        assets=tuple(asset or ()),
        partition=partition,
        columns=tuple(column or ()),
        inputs=tuple(input_asset or ()),
        purpose=purpose,
        credential=signing.resolve_record_id(credential, "credential") if credential else "",
        ticket=ticket_file,
        run=run,
        job=job,
        reversible=reversible,
        isolates=apart,
    )
    request = build_step_request(step, options)
    if policy:
        from comity.node.coalition.governance_files import read_draft_policies

        response = signing.create_reader_client().explain_with_draft(
            read_draft_policies(policy, taxonomy), request, tier
        )
        warnings = response.warnings
    elif taxonomy is not None:
        raise ConfigError("--taxonomy requires --policy. Specify the draft's policy files as well.")
    else:
        response = signing.create_bridge_client().explain(request, tier)
        warnings = [*list_requested_purpose_warnings(signing, request.purpose), *response.warnings]
    warnings += _list_asset_typo_warnings(
        signing, options, policy or (), near_only=response.outcome != "ungoverned"
    )
    print_warnings(warnings, strict=False)
    value = asdict(response) | {"warnings": warnings}
    is_store_assumed = bool(asset) and reversible is None and apart is None
    print_output(
        value, at.as_json, lambda out: print_dry_run_result(out, response, is_store_assumed=is_store_assumed)
    )
    if response.outcome not in ("execute", "restrict", "ungoverned"):
        raise typer.Exit(NEGATIVE)


def _list_asset_typo_warnings(
    signing: SigningContext, options: StepOptions, drafts: Iterable[Path], *, near_only: bool
) -> list[str]:
    """Return a warning for each of a step's assets that no policy covers, because the name may be a typo.

    If a covered asset has a similar name, the warning suggests that name. A typo in an input's name matters because the
    input is then left out of the policy evaluation. An output that no policy covers may still be governed, if it is
    derived from governed inputs.
    """
    from comity.node.coalition.governance_files import read_policy
    from comity.node.signing.known_names import load_known_names
    from comity.node.signing.step_options import parse_asset_argument

    known = load_known_names(signing)
    if known is None:
        return []
    patterns = tuple(rule.pattern for file in drafts for rule in read_policy(file).policy.assets)
    member = signing.read_config().member
    domains = signing.read_member_domains()
    asset_names = [parse_asset_argument(slot).asset for slot in (*options.assets, *options.inputs)]
    return replace(known, patterns=patterns or known.patterns).list_asset_warnings(
        [qualify_asset_pattern(asset, member=member, domains=domains) for asset in asset_names],
        "the draft" if patterns else "any active policy",
        near_only=near_only,
    )


@register_command(
    app,
    "list",
    "comity intent list",
    "comity intent list --outcome refused --since 2026-01-31",
    per_coalition=True,
    option_help={
        "data_class": (
            "Only show intents for assets with this data class. The filter uses the classes that the assets"
            " had when the decision was made."
        ),
        "outcome": (
            "Only show intents with this status, such as `permitted`, `deferred`, or `expired`, or with this"
            " outcome: `execute`, `restrict`, `defer`, or `refuse`. If a partner's intent has not been"
            " decided yet, your organization's vote is used as its outcome."
        ),
    },
)
def list_intents(at: ListOptions) -> None:
    """List the most recent intents from this node and its partners.

    A partner's intent has the status `seen` until this node receives a decision on it. In the meantime, the
    list shows how your organization voted. The MEMBER column is omitted if all the listed intents are your
    own.

    A permit doesn't mean that the step ran. The status adds `not started` until your own step starts, and
    `start unknown` if this node has no record that a partner's step started. RUN is the run that made the request.
    """
    page = fetch_page(at, "intents")
    asset_pattern = resolve_asset_pattern(at)
    own_member = at.load_signing_context().read_config().member
    partners = any(row["member"] != own_member for row in page.rows)
    show_page_as_table(
        page,
        at,
        ("ASSETS", "STATUS", "TIME", *(["MEMBER"] if partners else []), "STEP", "RUN", "INTENT"),
        lambda intent: (
            format_asset_partitions(intent["assets"], asset_pattern, own_member),
            format_intent_status(intent) + _format_missing_start(intent, own_member),
            format_time_to_minute(intent["at"]),
            *([intent["member"]] if partners else []),
            intent["step"],
            intent["run"][:RUN_DIGITS],
            intent["intent"][:ID_DIGITS],
        ),
        "No intents.",
    )


def _format_missing_start(intent: IntentSummary, own_member: str) -> str:
    if intent["standing"] != "permitted" or intent["has_started"]:
        return ""
    return ", not started" if intent["member"] == own_member else ", start unknown"


@register_command(app, "show", "comity intent show INTENT", has_details=True)
def show_intent(at: CommonOptions, intent: IntentArgument) -> None:
    """Show an intent's request, status, votes, and unmet requirements."""
    signing = at.load_signing_context()
    value = signing.create_reader_client().get_intent(signing.resolve_record_id(intent, "intent"))
    print_output(value, at.as_json, lambda out: print_intent(out, value))


@register_command(app, "withdraw", "comity intent withdraw INTENT")
def withdraw(at: CommonOptions, intent: IntentArgument) -> None:
    """Withdraw an undecided intent that the local node submitted.

    Comity stops requesting votes and approvals for the intent from your organization and from partners.
    Approvals that were already given no longer have any effect. If a run is paused waiting for the intent,
    that run is canceled. A later run submits a new request.
    """
    from comity.node.client import WithdrawalRequest

    signing = at.load_signing_context()
    response = signing.create_operator_client().withdraw_intent(
        WithdrawalRequest(signing.resolve_record_id(intent, "intent"))
    )
    show_lines(
        asdict(response),
        at.as_json,
        f"Withdrew the intent (revocation {response.revocation}). All members will be notified.",
    )
