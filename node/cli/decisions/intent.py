"""`comity intent`: explain, list, show and withdraw intents."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import asdict, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from comity.node.cli.decisions.intent_words import (
    ID_DIGITS,
    RUN_DIGITS,
    say_explained,
    say_intent,
    slots_of,
    standing_in_list,
)
from comity.node.cli.terminal.commands import command, new_app
from comity.node.cli.terminal.errors import NEGATIVE
from comity.node.cli.terminal.listing import assets_wanted, page_of, show_listed
from comity.node.cli.terminal.options import (
    CommonOptions,
    DraftPoliciesOption,
    DraftTaxonomyOption,
    IntentArgument,
    ListOptions,
    RunCredentialOption,
    TicketOption,
    number,
    option,
)
from comity.node.cli.terminal.output import show, show_lines, warn
from comity.node.cli.terminal.words import minute
from comity.protocol.errors import ConfigError
from comity.protocol.writing.spelling import whole_pattern

if TYPE_CHECKING:
    from comity.node.signing.hand import Hand
    from comity.node.signing.step_options import StepOptions


app = new_app("intent", "Explain, list and withdraw intents.")


ColumnsOption = Annotated[
    list[str] | None, option("NAME", "A declared column of the outputs. May be repeated.")
]
InputsOption = Annotated[
    list[str] | None,
    option(
        "ASSET[@PARTITION]",
        "An input. Name a partner's asset with its member. If the asset has partitions and you name none, "
        "the partition of the output is taken, or else all. May be repeated.",
        "--input",
    ),
]
TierOption = Annotated[
    int | None,
    number(
        0, 3, "The tier to assume for the context of the step. Default: 1, which a governed step measures."
    ),
]
ReversibleOption = Annotated[
    bool | None,
    typer.Option(
        "--reversible/--irreversible",
        help="Assume that the store of the outputs can restore the previous version, or that it cannot. Default: "
        "it can.",
        show_default=False,
    ),
]
IsolatesOption = Annotated[
    bool | None,
    typer.Option(
        "--apart/--not-apart",
        help="Assume that the store can keep a result apart, where no reader looks, or that it cannot. Default: "
        "it can.",
        show_default=False,
    ),
]


@command(
    app,
    "explain",
    "comity intent explain --asset partner_export --input patients --purpose research",
    "comity intent explain --asset report --partition 2026-01 --input orders@2026-01-01 --input orders@2026-01-02",
    "comity intent explain --step step.json --json",
    "comity intent explain --asset partner_export --input patients --policy site/policy.toml",
)
def explain(
    at: CommonOptions,
    step: Annotated[
        Path | None,
        option("FILE", "The step as JSON, as a code location submits it. Other options add to it."),
    ] = None,
    asset: Annotated[
        list[str] | None, option("ASSET[@PARTITION]", "An output, e.g. released. May be repeated.")
    ] = None,
    partition: Annotated[str, option("KEY", "The partition of the outputs that name none.")] = "",
    column: ColumnsOption = None,
    input_asset: InputsOption = None,
    purpose: Annotated[str, option("NAME", "The purpose of the step. Default: that of the node.")] = "",
    credential: RunCredentialOption = "",
    ticket_file: TicketOption = None,
    run: Annotated[str, option("ID", "The run of the step. Default: that of the ticket.")] = "",
    job: Annotated[str, option("NAME", "The job of the run. Default: that of the ticket.")] = "",
    tier: TierOption = None,
    reversible: ReversibleOption = None,
    apart: IsolatesOption = None,
    policy: DraftPoliciesOption = None,
    taxonomy: DraftTaxonomyOption = None,
) -> None:
    """Show how a step would be decided now, and what it still needs.

    This is a dry run: nothing is filed, stored or sent. Status 1 if the step would not run.

    Nothing is measured. The command assumes that govern(defs) has measured the context of the step, and that an IO
    manager which keeps versions stores its outputs. For a step from a file it assumes what the file says.

    With --policy the node judges by these policies instead of those in force, before anybody has signed them. Inputs
    that were not written yet are then assumed, with the classes that these policies give them.
    """
    from comity.node.signing.known_names import wanted_purpose_warnings
    from comity.node.signing.step_options import StepOptions, step_form

    hand = at.hand()
    words = StepOptions(
        assets=tuple(asset or ()),
        partition=partition,
        columns=tuple(column or ()),
        inputs=tuple(input_asset or ()),
        purpose=purpose,
        credential=hand.id_of(credential, "credential") if credential else "",
        ticket=ticket_file,
        run=run,
        job=job,
        reversible=reversible,
        isolates=apart,
    )
    form = step_form(step, words)
    if policy:
        from comity.node.coalition.governance_files import draft_form

        answer = hand.reader().explain_under(draft_form(policy, taxonomy), form, tier)
        warnings = answer.warnings
    elif taxonomy is not None:
        raise ConfigError("--taxonomy needs --policy: name the policy files of the draft, too")
    else:
        answer = hand.bridge().explain(form, tier)
        warnings = [*wanted_purpose_warnings(hand, form.purpose), *answer.warnings]
    warnings += _typo_warnings(hand, words, policy or (), near_only=answer.outcome != "ungoverned")
    warn(warnings, strict=False)
    value = asdict(answer) | {"warnings": warnings}
    supposed = bool(asset) and reversible is None and apart is None
    show(value, at.as_json, lambda out: say_explained(out, answer, store_supposed=supposed))
    if answer.outcome not in ("execute", "restrict", "ungoverned"):
        raise typer.Exit(NEGATIVE)


def _typo_warnings(hand: Hand, words: StepOptions, drafts: Iterable[Path], *, near_only: bool) -> list[str]:
    """Warn about each asset that no policy covers, and name the nearest asset that a policy covers.

    Such an input is left out of the judgement. Such an output may be governed by its inputs alone.
    """
    from comity.node.coalition.governance_files import read_policy
    from comity.node.signing.known_names import known_names
    from comity.node.signing.step_options import slot_named

    known = known_names(hand)
    if known is None:
        return []
    patterns = tuple(rule.pattern for file in drafts for rule in read_policy(file).policy.assets)
    member, domains = hand.config().member, hand.domains()
    named = [slot_named(slot).asset for slot in (*words.assets, *words.inputs)]
    return replace(known, patterns=patterns or known.patterns).asset_warnings(
        [whole_pattern(asset, member=member, domains=domains) for asset in named],
        "the draft" if patterns else "any policy in force",
        near_only=near_only,
    )


@command(
    app, "list", "comity intent list", "comity intent list --outcome refused --since 2026-01-31", in_each=True
)
def list_intents(at: ListOptions) -> None:
    """List the newest intents of this node and its partners.

    A partner's intent is [bold]seen[/bold] until a decision on it reaches this node. Until then the list shows how
    this organization voted. If all intents of the list are your own, it has no column for the member.
    """
    page, wanted, own = page_of(at, "intents"), assets_wanted(at), at.hand().config().member
    partners = any(row["member"] != own for row in page.rows)
    show_listed(
        page,
        at,
        ("ASSETS", "STANDING", "AT", *(["MEMBER"] if partners else []), "STEP", "RUN", "INTENT"),
        lambda intent: (
            slots_of(intent["assets"], wanted, own),
            standing_in_list(intent),
            minute(intent["at"]),
            *([intent["member"]] if partners else []),
            intent["step"],
            intent["run"][:RUN_DIGITS],
            intent["intent"][:ID_DIGITS],
        ),
        "No intents.",
    )


@command(app, "show", "comity intent show INTENT")
def show_intent(at: CommonOptions, intent: IntentArgument) -> None:
    """Show one intent: its request, state, votes and needs."""
    hand = at.hand()
    value = hand.reader().intent(hand.id_of(intent, "intent"))
    show(value, at.as_json, lambda out: say_intent(out, value))


@command(app, "withdraw", "comity intent withdraw INTENT")
def withdraw(at: CommonOptions, intent: IntentArgument) -> None:
    """Withdraw an undecided intent of the local node.

    Nobody is asked for votes or approvals any more, here or at the partners, and existing approvals no longer have an
    effect. A run that is held for the intent ends as canceled. A later run asks again.
    """
    from comity.node.client import WithdrawalForm

    hand = at.hand()
    answer = hand.operator().withdraw_intent(WithdrawalForm(hand.id_of(intent, "intent")))
    show_lines(asdict(answer), at.as_json, f"Withdrawn by {answer.revocation}; every member learns of it.")
