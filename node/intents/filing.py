"""Files the intent of a step, and answers with the standing of the intent."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace
from itertools import islice
from typing import Any, Final

from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.authority.credentials import Chain, read_chain, ticket_for
from comity.attestation.authority.findings import Finding
from comity.attestation.judgement.case import Governance
from comity.attestation.judgement.tally import refused_classes
from comity.attestation.machines.pursuit import UNDECIDED, Pursuit
from comity.attestation.machines.requester_events import Withdrawn
from comity.node.client.forms import (
    ContextForm,
    LeftOut,
    PermittedOutput,
    SlotForm,
    StepAnswer,
    StepForm,
    TermForm,
    WithdrawalAnswer,
)
from comity.node.client.problems import Refused
from comity.node.core.core import Core
from comity.node.core.crossed import crossed_by
from comity.node.core.intent_state import IntentState, decode_state
from comity.node.intents.authorities import Defaults, realm_foreseen
from comity.node.intents.causes_shown import causes_shown
from comity.node.intents.column_notes import classed_keys
from comity.node.intents.declined import declined, declined_causes
from comity.node.intents.drafts import RUN_CHARS, Draft, asset_id, case_of, is_governed, is_observed, run_of
from comity.node.intents.evidence import attestation, has_device, is_aging, is_of_another, replace_evidence
from comity.node.intents.permit_use import doubtful, is_spoken_against
from comity.node.intents.shares import Share
from comity.node.intents.unconfirmed import approvers_waiting
from comity.node.intents.undeclared_columns import with_ended
from comity.node.intents.unnamed_runs import is_apart
from comity.node.intents.ways import Chosen, draft_least_harmful, reason_of
from comity.node.messages.terms import cause_form, need_form, obligation_form
from comity.node.store.port import IntentRow, RunRow
from comity.protocol.column_classes import WITHOUT_CLASS, keys_withheld
from comity.protocol.editions import Edition
from comity.protocol.execution import Actuation, Claim, Intent, Permit, Start, Vote
from comity.protocol.governance import Revocation
from comity.protocol.outcome import Cause, Mode, Need, Obligation, full_extent, indices_of, union
from comity.protocol.records import decode_body
from comity.protocol.spelling import column_as_written
from comity.protocol.verified import AnyRecord, VerifiedRecord
from comity.protocol.ways import way_in

ASKED_TOGETHER_MAX: Final = 64
"""Intents of one run that are asked for again together at most, after their permits ran out."""
WITHDRAWN: Final = cause_form(Cause(code="intent_revoked", parameters={"kind": "intent"}))
"""The cause given for a withdrawn intent. Voters give the same one."""
UNGOVERNED: Final = StepAnswer(intent="", outcome="ungoverned", governed_inputs=[])


def submit(core: Core, form: StepForm, defaults: Defaults) -> StepAnswer:
    """File a step's intent, or find the one that it resumes.

    Raises:
        Refused: as `draft`.
    """
    if is_observed(core, form) or not is_governed(core, form):
        return UNGOVERNED
    if not form.outputs:
        # Nothing is made, so there is nothing to decide. The inputs are still verified.
        realm = realm_foreseen(core, form.credential, form.ticket)
        return StepAnswer(
            intent="",
            outcome="ungoverned",
            governed_inputs=_governed_names(core, form),
            way=way_in(realm),
            apart=realm if is_apart(core, realm) else "",
        )
    if core.identity.member not in core.holdings.epoch.members:
        left = f"{core.identity.member} has left the coalition: it is no member of epoch {core.holdings.epoch.number}"
        raise Refused("member_left", left, 409, "comity coalition show")
    chosen = draft_least_harmful(core, form, defaults)
    intent = file_step(core, form, chosen, resumable(core, chosen.draft, form))
    ask_if_lapsed(core, intent, form.context)
    return answer(core, intent)


def ask_if_lapsed(core: Core, intent: bytes, context: ContextForm | None) -> None:
    """Ask again for an intent whose permit can no longer be used, and for those of its run whose permits ran out.

    If the context has a device, the ask follows its evidence.
    """
    if not has_device(core, context) and wants_asking(core, intent):
        for lapsed in (intent, *_lapsed_beside(core, intent)):
            core.ask_again(lapsed)


def _measured_again(core: Core, intent: bytes, context: ContextForm | None) -> None:
    """Give a resumed intent the evidence of the context that asks now, which may have other packages."""
    pursuit = core.requester.pursuit(intent)
    if pursuit is None or context is None or has_device(core, context):
        return
    will_ask = pursuit.standing != "permitted" or wants_asking(core, intent)
    # If it was never asked for, it may wait for the device of a process that has failed.
    if not pursuit.asks or is_of_another(core, pursuit, context) or (will_ask and is_aging(core, pursuit)):
        replace_evidence(core, intent, attestation(core, intent, context))


def file_step(
    core: Core, form: StepForm, chosen: Chosen, known: bytes | None, together_with: Sequence[bytes] = ()
) -> bytes:
    """File the draft of a step, unless the step resumes an intent. Returns the id of its intent.

    Args:
        known: the intent that it resumes, as `resumable` finds it.
        together_with: the intents of the step in all of its coalitions, if there are several.
    """
    drafted, linked = chosen.draft, [each.hex() for each in together_with]
    if known is not None:
        row = core.store.intent(known) if linked else None
        if row is not None and (state := decode_state(row.state)).together_with != linked:
            core.store.save_intent(replace(row, state=replace(state, together_with=linked).encoded()))
        _let_begin(core, known, form.run)
        _measured_again(core, known, form.context)
        return known
    crossed = (
        {origin.hex(): list(slots) for origin, slots in form.crossed.items()}
        if isinstance(form, Share)
        else {}
    )
    # Only the ticket is noted: evidence names its intent and is found by that.
    ticket = next((r.id for r in drafted.offered if r.header.kind == "launch_ticket"), b"")
    row = IntentRow(
        intent=drafted.intent.id,
        run=run_of(form),
        step=form.step,
        dedup=drafted.dedup,
        status="asking",
        state=IntentState(ticket, list(chosen.tried), form.together, {}, linked, crossed).encoded(),
        updated=core.clock.now(),
    )
    # In one batch: a row is useless without its intent, and nobody would pursue an intent without its row.
    with core.store.batch():
        core.store.save_intent(row)
        core.file(
            drafted.intent, drafted.offered, together=form.together, attests=has_device(core, form.context)
        )
        _let_begin(core, drafted.intent.id, form.run)
    return drafted.intent.id


def _governed_names(core: Core, form: StepForm) -> list[str]:
    """The whole ids of a step's governed inputs. Nothing vouches for those that are under observation."""
    governance, observed = core.holdings.governance(), core.observed()
    names = {asset_id(core, entry.asset) for entry in form.inputs}
    return sorted(
        name
        for name in names
        if governance is not None and governance.governs(name) and not observed.covers(name)
    )


def resumable(core: Core, drafted: Draft, form: StepForm) -> bytes | None:
    """The intent of the same step of the same run, or an open one with equal slots, code, configuration and inputs.

    A permitted intent is open until its slots are filled. After that, the next intent has other slots. While a run that
    was answered with the intent is still going, the intent belongs to that run, which is about to begin: a permit is
    for one run.
    """
    open_one = _begun_before(core, drafted, form)
    if open_one is not None:
        return open_one
    equal = dict.fromkeys((drafted.dedup, drafted.dedup_before))
    for row in (row for dedup in equal for row in core.store.intents(dedup=dedup)):
        own = row.run == run_of(form) and row.step == form.step
        if not own and row.status not in (*UNDECIDED, "permitted"):
            # A schedule may have been refused the same very often.
            continue
        pursuit = core.requester.pursuit(row.intent)
        if pursuit is None or pursuit.standing == "withdrawn":
            continue
        if own:
            return row.intent
        if row.run not in form.resumes and not _could_ask(core, drafted, pursuit.intent):
            continue
        if pursuit.standing == "permitted" and any(may_begin(core, row.intent, run) for run in form.going):
            continue
        if pursuit.standing in ("asking", "deferred", "held", "permitted") and not started_by_others(
            core, pursuit.permit, {form.run, *form.resumes}
        ):
            open_one = open_one or row.intent
    return open_one


def _could_ask(core: Core, drafted: Draft, other: AnyRecord) -> bool:
    """Whether a run could ask by itself for what another run has asked for. Its own launch ticket has to cover that.

    Otherwise a copied or narrower ticket would be as good as the one that was signed for the other run.
    """
    own, others = drafted.intent.header.subject, other.header.subject
    if own == others:
        return not own
    case = case_of(core, drafted)
    intent, t, governance = case.intent, case.ask.body.t, case.governance
    chain = read_chain(intent.body.credential, case.relied, governance.epoch, governance.taxonomy, t)
    return isinstance(chain, Chain) and not isinstance(ticket_for(intent, chain, case.relied, t), Finding)


def _begun_before(core: Core, drafted: Draft, form: StepForm) -> bytes | None:
    """The intent under which the work that a step continues was begun last; None if that work is done.

    The intent has the same code, authority and purpose. If somebody executes another person's run again, that run gets
    an intent of its own.
    """
    if not form.goes_on:
        return None
    wanted = _asked_by(decode_body(drafted.intent))
    # Other ids belong to no run, and the store could not look for them.
    runs = [run[:RUN_CHARS] for run in form.goes_on if run.isprintable()]
    intents = [row.intent for run in runs for row in core.store.intents(run=run, step=form.step)]
    intents += [row.intent for run in runs for row in core.store.of_run(run) if row.intent]
    begun: dict[bytes, int] = {}
    for intent in intents:
        pursuit = core.requester.pursuit(intent)
        if pursuit is None or pursuit.standing != "permitted" or pursuit.permit is None:
            continue
        if _asked_by(pursuit.intent.body) != wanted:
            continue
        about = core.holdings.under(pursuit.permit.id)
        starts = [r.header.at for r in about if isinstance(r.body, Start) and r.body.run.run in runs]
        if starts and not any(r.header.outcome == "promoted" for r in about):
            begun[intent] = max(starts)
    return max(begun, key=begun.__getitem__, default=None)


def _asked_by(intent: Any) -> tuple[object, ...]:
    """The step of an intent, its code, its credential and its purpose."""
    return intent.run.step, intent.code.digest, intent.credential, intent.purpose


def _let_begin(core: Core, intent: bytes, run: str) -> None:
    """Remember that a run was answered with an intent that names another run."""
    if not may_begin(core, intent, run):
        core.store.save_run(RunRow(run[:RUN_CHARS], intent, updated=core.clock.now()))


def may_begin(core: Core, intent: bytes, run: str) -> bool:
    """Whether a run may begin the work of an intent: the run that it names, or one that has asked for the same.

    Knowing the id of an intent is not enough to take its permit away from the run that waits for it.
    """
    asked = core.holdings.get(intent, Intent)
    if asked is not None and asked.body.run.run in ("", run[:RUN_CHARS]):
        return True
    try:
        run.encode()
    except UnicodeEncodeError:
        # No record could hold this id, so no run with it has asked.
        return False
    return any(row.intent == intent for row in core.store.of_run(run[:RUN_CHARS]))


def started_by_others(core: Core, permit: VerifiedRecord[Permit] | None, runs: Collection[str]) -> bool:
    """Whether the work under a permit was begun by a run that is not among `runs`."""
    return permit is not None and begun_by_others(core.holdings.under(permit.id), permit.id, runs)


def begun_by_others(about: Iterable[AnyRecord], permit: bytes, runs: Collection[str]) -> bool:
    """The same as `started_by_others`, by the records about a permit."""
    starts = (r.body for r in about if isinstance(r.body, Start))
    return any(start.permit == permit and start.run.run not in runs for start in starts)


def wants_asking(core: Core, intent: bytes) -> bool:
    """Whether a permit has to be asked for again, because it ran out or can no longer be used."""
    pursuit = core.requester.pursuit(intent)
    if pursuit is None or pursuit.standing != "permitted" or pursuit.permit is None:
        return False
    permit = pursuit.permit
    return (
        core.clock.now() >= permit.body.expires
        or bool(doubtful(core.holdings, permit))
        or is_spoken_against(core.holdings, pursuit.intent, permit)
    )


def _lapsed_beside(core: Core, intent: bytes) -> list[bytes]:
    """The intents of the same run whose permits ran out, too, before their work began.

    If a run is late, all of its steps are late. They are asked for together, and each finds its permit.
    """
    row = core.store.intent(intent)
    others = core.store.intents(run=row.run) if row is not None else []
    lapsed = (
        each.intent
        for each in others
        if each.intent != intent
        and each.status == "permitted"
        and wants_asking(core, each.intent)
        and not is_begun(core, each.intent)
    )
    return list(islice(lapsed, ASKED_TOGETHER_MAX - 1))


def is_begun(core: Core, intent: bytes) -> bool:
    """Whether work has begun under the permit of an intent. The rest of it is asked for when it is needed."""
    pursuit = core.requester.pursuit(intent)
    permit = pursuit.permit if pursuit is not None else None
    return permit is not None and any(isinstance(r.body, Start) for r in core.holdings.under(permit.id))


def answer(core: Core, intent: bytes, *, restrictions: bool = False, by_asset: bool = False) -> StepAnswer:
    """The answer to a step, from the standing of its intent.

    Args:
        restrictions: whether the causes of an undecided intent include rules that would restrict it. They are no reason
            why it waits, but people who are asked to approve it read them.
        by_asset: whether the answer gives the reasons of each asset of an undecided intent, too.

    Raises:
        Refused: this node has no such intent.
    """
    pursuit = core.requester.pursuit(intent)
    if pursuit is None:
        raise Refused("not_found", f"this node has no intent {intent.hex()[:16]}", 404)
    votes, realm = _votes(core, pursuit), pursuit.intent.header.realm
    row = core.store.intent(intent)
    ways = decode_state(row.state).ways if row is not None else []
    common: dict[str, Any] = {
        "intent": intent.hex(),
        "votes": votes,
        "governed_inputs": _input_names(core, pursuit.intent.body),
        "way": way_in(realm),
        "apart": realm if is_apart(core, realm) else "",
        "records_unbound": core.holdings.edition is not Edition.FIRST,
        "ways": ways,
        "way_reason": reason_of(ways),
    }
    led_to = {"refused": "refuse", "expired": "defer", "permitted": ""}
    causes = causes_shown(core, pursuit.causes, led_to.get(pursuit.standing, "" if restrictions else "defer"))
    needs = [need_form(need) for need in pursuit.needs]
    if pursuit.standing == "permitted" and pursuit.permit is not None:
        outputs = _for_bridge(core, pursuit.intent, pursuit.permit.body)
        whole = len(pursuit.permit.body.claims) == len(pursuit.intent.body.classes)
        restricted = not whole or any(output.mode != "execute" for output in outputs)
        return StepAnswer(
            outcome="restrict" if restricted else "execute",
            outputs=outputs,
            permit=pursuit.permit.id.hex(),
            expires=pursuit.permit.body.expires,
            causes=causes,
            left_waiting=[] if whole else _left_waiting(core, pursuit.intent.body, pursuit.permit.body),
            left_out=[] if whole else _left_out(core, pursuit, pursuit.permit.body.claims),
            **common,
        )
    if pursuit.standing == "refused":
        return StepAnswer(outcome="refuse", causes=causes, left_out=_left_out(core, pursuit, ()), **common)
    if pursuit.standing == "expired":
        cause = TermForm("intent_expired", message="it was asked for too often or for too long")
        return StepAnswer(outcome="refuse", causes=[cause, *causes], **common)
    if pursuit.standing == "withdrawn":
        return StepAnswer(outcome="refuse", causes=[WITHDRAWN], **common)
    own = core.identity.member
    if own not in core.holdings.epoch.members:
        # Votes and reasons of before have no meaning any more.
        common["votes"] = {}
        causes = causes_shown(core, (Cause("not_a_member", parameters={"member": own}),))
        needs = [need_form(Need("membership", parameters={"member": own}))]
        return StepAnswer(outcome="defer", causes=causes, needs=needs, **common)
    outcome: Any = "held" if pursuit.standing == "held" else "defer"
    wanted = frozenset(str(need.parameters.get("class")) for need in pursuit.needs if need.code == "approval")
    causes += (*declined_causes(declined(core, pursuit.intent, wanted)), *approvers_waiting(core, wanted))
    left_out = _left_out(core, pursuit, ()) if by_asset else []
    return StepAnswer(
        outcome=outcome,
        causes=causes,
        needs=needs,
        left_out=left_out,
        attest=is_aging(core, pursuit),
        **common,
    )


def _for_bridge(core: Core, asked: AnyRecord, permit: Permit) -> list[PermittedOutput]:
    """The outputs of a permit, with the classes that follow into them and those that end there."""
    outputs = claimed_outputs(asked.body, permit.claims, core.holdings.governance())
    return with_ended(core, outputs, asked.body.classes, crossed_by(core, asked.id))


def _left_waiting(core: Core, intent: Intent, permit: Permit) -> list[SlotForm]:
    """The slots that a permit leaves out although no vote refuses them. Something that is named is missing for them."""
    votes = core.holdings.get_all(permit.votes, Vote)
    out = refused_classes(votes) | {claim.index for claim in permit.claims}
    left = (group for index, group in enumerate(intent.classes) if index not in out)
    return [SlotForm(group.asset, item.partition) for group in left for item in group.items]


def _left_out(core: Core, pursuit: Pursuit, claims: Iterable[Claim]) -> list[LeftOut]:
    """The classes that are not among the claims of a permit, with all that the votes say about each."""
    claimed = {claim.index for claim in claims}
    left: list[LeftOut] = []
    for index, group in enumerate(pursuit.intent.body.classes):
        if index not in claimed:
            outcomes = [vote.body.judgements[index].outcome for vote in pursuit.votes.values()]
            causes = union(*(outcome.causes for outcome in outcomes))
            needs = union(*(outcome.needs for outcome in outcomes))
            is_refused = any(outcome.mode is Mode.REFUSE for outcome in outcomes)
            said = causes_shown(core, causes, "refuse" if is_refused else "defer")
            left.append(LeftOut(group.asset, said, [need_form(need) for need in needs]))
    return left


def withdraw(core: Core, intent: bytes) -> WithdrawalAnswer:
    """Take back an undecided intent of this node, and tell every member.

    No member asks its people to approve it any more, and approvals that were given have no effect.

    Raises:
        Refused: `not_found`, or `intent_decided`: nothing is left to wait for.
    """
    pursuit = core.requester.pursuit(intent)
    if pursuit is None:
        raise Refused("not_found", f"this node has no open intent {intent.hex()[:16]}", 404)
    if pursuit.standing not in UNDECIDED:
        raise Refused(
            "intent_decided",
            f"the intent {intent.hex()[:16]} is {pursuit.standing}, and only an undecided intent can be withdrawn",
        )
    back = Revocation(salt=NO_SALT, reason="withdrawn")
    record = core.identity.author.write("revocation", back, core.clock.now(), subject=(intent,))
    # In one batch: otherwise the next process could take up the intent again, or partners would be shown it for ever.
    with core.store.batch(durable=True):
        core.request(Withdrawn(intent))
        core.publish([record])
    return WithdrawalAnswer(revocation=record.id.hex(), record=intent.hex())


def _input_names(core: Core, intent: Intent) -> list[str]:
    """The whole ids of the inputs that an intent rests on: their bytes are verified before use."""
    inputs = (core.holdings.get(i) for i in intent.inputs())
    return sorted({r.body.asset for r in inputs if r is not None and isinstance(r.body, Actuation)})


def _votes(core: Core, pursuit: Pursuit) -> dict[str, str]:
    """For each member, the lowest mode of its vote, or the reason why there is no vote."""
    said: dict[str, str] = {}
    for member in sorted(core.holdings.epoch.members):
        vote = pursuit.votes.get(member)
        if vote is not None:
            modes: Iterable[Mode] = (j.outcome.mode for j in vote.body.judgements)
            said[member] = str(min(modes, key=lambda mode: mode.rank))
        else:
            said[member] = pursuit.declined.get(member, "silent")
    return said


def permitted_outputs(intent: Intent, permit: Permit) -> list[PermittedOutput]:
    """A permit in the form that the bridge gets: one entry per permitted item."""
    return claimed_outputs(intent, permit.claims)


def obligation_for_bridge(obligation: Obligation) -> TermForm:
    """An obligation in the form that the bridge gets: a column has the name that it has in the table."""
    form, column = obligation_form(obligation), obligation.parameters.get("column")
    return (
        replace(form, parameters=form.parameters | {"column": column_as_written(column)})
        if isinstance(column, str)
        else form
    )


def claimed_outputs(
    intent: Intent, claims: Iterable[Claim], governance: Governance | None = None
) -> list[PermittedOutput]:
    """Claims in the form that the bridge gets: one entry per item. With the governance, they name the classes."""
    outputs: list[PermittedOutput] = []
    for claim in claims:
        group = intent.classes[claim.index]
        full = full_extent(len(group.items), len(group.columns))
        columns = [column_as_written(group.columns[i]) for i in sorted(indices_of(claim.extent.columns))]
        keys = (
            b""
            if group.columns
            else b"".join(sorted(keys_withheld(claim.state.column_classes, claim.obligations)))
        )
        obligations = [each for each in claim.obligations if not keys or each.code != WITHOUT_CLASS]
        classed = classed_keys(governance, group, claim.state) if governance is not None else []
        outputs.extend(
            PermittedOutput(
                asset=group.asset,
                partition=group.items[index].partition,
                mode="execute" if claim.mode is Mode.EXECUTE else "restrict",
                columns=columns,
                all_columns=claim.extent.columns == full.columns and not keys,
                obligations=[obligation_for_bridge(obligation) for obligation in obligations],
                withheld_keys=keys.hex(),
                classed=classed,
            )
            for index in sorted(indices_of(claim.extent.items))
        )
    return outputs
