"""Says whether the bytes of an input may be used. The bridge hashes, and the node checks the lineage."""

from __future__ import annotations

from typing import Final

from comity.attestation.machines.aftermath import taken_back
from comity.node.client.forms import ReadAnswer, ReadForm, TermForm
from comity.node.client.problems import id_in_form
from comity.node.core.core import Core
from comity.node.core.heads import standing_heads
from comity.node.facts.assets import asset_id
from comity.node.facts.unnamed_runs import usual_realm
from comity.node.facts.versions import lineage_problem
from comity.node.intents.work.sidecars import admit_sidecar, sidecar_for
from comity.node.intents.work.version_words import of_another, run_of, slot_words, version_words, whereabouts
from comity.node.messages.terms import cause_form
from comity.protocol.errors import DecodeError
from comity.protocol.execution import Actuation, Intent
from comity.protocol.verified import AnyRecord

_FAILED_CHECK: Final = frozenset({"observation_failed"})


def read(core: Core, form: ReadForm, wanted: bytes | None = None) -> ReadAnswer:
    """Whether the bytes of an input may be deserialised: a valid actuation has to say that they were made.

    Args:
        wanted: the version, if another coalition of this node has decided on it.

    Raises:
        Refused: the form is malformed. That the bytes are not admitted is an answer, not an error.
    """
    asset = asset_id(core, form.asset)
    digest = id_in_form(form.digest, "digest")
    try:
        pointed = admit_sidecar(core, form.sidecar)
    except DecodeError as exc:
        return _not_admitted("sidecar_unreadable", detail=str(exc)[:200])
    intent = core.requester.pursuit(id_in_form(form.intent, "intent")) if form.intent else None
    if wanted is None and intent is not None:
        wanted = read_by(core, intent.intent.body, asset, form.partition)
    elif wanted is None:
        heads = standing_heads(core.store, core.holdings, asset, form.partition, read_in(core, form))
        wanted = heads[0].actuation if heads else pointed
    if wanted is None:
        return _not_admitted("lineage_missing", asset=asset)
    actuation = core.holdings.get(wanted, Actuation)
    if actuation is None:
        return _not_admitted("lineage_missing", asset=asset)
    passed_over = _FAILED_CHECK if form.to_check and not form.intent else frozenset[str]()
    problem = lineage_problem(core, actuation, passed_over)
    if problem is not None:
        return ReadAnswer(admitted=False, actuation=wanted.hex(), causes=[cause_form(problem.cause)])
    if (actuation.body.asset, actuation.body.partition) != (asset, form.partition):
        return of_another(actuation.body, asset, form.partition)
    content = actuation.body.content
    if content.bound_by != "nothing" and (content.digest, content.size) != (digest, form.size):
        return _changed(core, form, actuation, pointed)
    own = actuation.member == core.identity.member and not form.sidecar
    return ReadAnswer(
        admitted=True,
        actuation=wanted.hex(),
        rows=None if content.bound_by == "nothing" else content.rows,
        bound=content.bound_by != "nothing",
        sidecar=sidecar_for(core, wanted, own=True) if own else "",
    )


def _changed(core: Core, form: ReadForm, wanted: AnyRecord, pointed: bytes | None) -> ReadAnswer:
    """The answer for bytes that are not the wanted ones: of another slot or generation, or changed later."""
    body: Actuation = wanted.body
    words = slot_words(body.asset, body.partition)
    parameters: dict[str, int | str] = {"asset": body.asset, "writer": wanted.member}
    if body.partition:
        parameters["partition"] = body.partition
    parameters |= {"generation": body.generation, "run": run_of(core, wanted).run}
    message = f"the bytes of {words} are not those that {wanted.member} made: {version_words(core, wanted)}"
    cause = TermForm("content_changed", parameters, message=message)
    beside = core.holdings.get(pointed, Actuation)
    if beside is None:
        return ReadAnswer(admitted=False, actuation=wanted.id.hex(), causes=[cause])
    other, back = beside.body, ""
    if (other.content.digest.hex(), other.content.size) == (form.digest, form.size):
        same_slot = (other.asset, other.partition) == (body.asset, body.partition)
        rolled_back = same_slot and _is_rolled_back(core, beside)
        if rolled_back or lineage_problem(core, beside) is None:
            if not same_slot:
                return of_another(other, body.asset, body.partition)
            where = whereabouts(core, beside, wanted)
            found, needed = version_words(core, beside), version_words(core, wanted)
            message = (
                f"generation {other.generation} of {words} was rolled back, to generation {body.generation}"
                if rolled_back
                else f"the bytes are {found}, of {words}; wanted is {needed}{where}"
            )
            parameters["found"] = other.generation
            cause = TermForm("lineage_of_another", parameters, message=message)
            # If two processes of this organization put versions in place, the late one may have won. Only the newest
            # version is put back, not an older one that a decision rested on.
            heads = standing_heads(core.store, core.holdings, body.asset, body.partition, wanted.header.realm)
            if beside.member == core.identity.member and wanted.id in {head.actuation for head in heads}:
                back = body.content.digest.hex()
    return ReadAnswer(admitted=False, actuation=wanted.id.hex(), causes=[cause], put_back=back)


def _is_rolled_back(core: Core, made: AnyRecord) -> bool:
    """Whether this node's organization made a version and has rolled it back."""
    return made.member == core.identity.member and "rolled_back" in taken_back(core.holdings, made)


def _not_admitted(code: str, **parameters: str) -> ReadAnswer:
    return ReadAnswer(admitted=False, causes=[TermForm(code, dict(parameters))])


def read_in(core: Core, form: ReadForm) -> str:
    """The realm in which bytes are read for no intent."""
    return form.realm or usual_realm(core)


def read_by(core: Core, intent: Intent, asset: str, partition: str) -> bytes | None:
    """The actuation that the decision rested on. If there are several versions, only that one may be read."""
    inputs = intent.inputs()
    # Mostly it is the newest. A search would load the records of all partitions, for each partition.
    heads = core.store.heads(asset, partition, coalition=core.coalition)
    for actuation_id in [head.actuation for head in heads if head.actuation in inputs] or sorted(inputs):
        record = core.holdings.get(actuation_id, Actuation)
        if record is not None and (record.body.asset, record.body.partition) == (asset, partition):
            return actuation_id
    return None
