"""Says whether the bytes of an input may be used. The bridge hashes, and the node checks the lineage."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Literal

from comity.attestation.machines.aftermath import taken_back
from comity.node.clearance.clearing import Cleared, NotCleared, clear, unmet_by
from comity.node.clearance.request import Request
from comity.node.client.forms import ReadAnswer, ReadForm, TermForm
from comity.node.client.problems import id_in_form
from comity.node.core.core import Core
from comity.node.core.crossed import crossed_by, together
from comity.node.core.heads import newest_heads, standing_heads
from comity.node.core.reach import OUT
from comity.node.facts.assets import asset_id, governs
from comity.node.facts.unnamed_runs import usual_realm
from comity.node.facts.versions import run_behind
from comity.node.intents.work.sidecars import admit_sidecar, sidecar_for
from comity.node.messages.escaping import named
from comity.protocol.errors import DecodeError
from comity.protocol.execution import Actuation, Intent
from comity.protocol.toml_values import date_of
from comity.protocol.verified import VerifiedRecord


def read(core: Core, form: ReadForm) -> ReadAnswer:
    """Whether the bytes of an input may be deserialised. Each coalition with a record of the version has to admit them.

    Raises:
        Refused: the form is malformed. That the bytes are not admitted is an answer, not an error.
    """
    asset = asset_id(core, form.asset)
    digest = id_in_form(form.digest, "digest")
    try:
        pointed = admit_sidecar(core, form.sidecar)
    except DecodeError as exc:
        return _not_admitted("sidecar_unreadable", detail=str(exc)[:200])
    wanted = _wanted(core, form, asset, pointed)
    if not wanted:
        return _not_admitted("lineage_missing", asset=asset)
    held = {holder: holder.holdings.get(wanted[holder], Actuation) for holder in wanted}
    versions = [(holder, made) for holder, made in held.items() if made is not None]
    if len(versions) < len(wanted):
        return _not_admitted("lineage_missing", asset=asset)
    # The bridge gets the id that partners know.
    versions.sort(key=lambda version: version[0].is_alone)
    try:
        cleared = clear(Request("check" if form.to_check and not form.intent else "read", core, versions))
    except NotCleared as unmet:
        if unmet.code == OUT:
            raise
        return ReadAnswer(admitted=False, actuation=versions[0][1].id.hex(), causes=[unmet.unmet[0].cause])
    answers = list(_verified(cleared, form, digest, pointed))
    if refusal := next((each for each in answers if not each.admitted), None):
        return refusal
    unrecorded = [
        each.name for each in core.coalitions.present() if each not in wanted and governs(each, asset)
    ]
    return replace(answers[0], unrecorded_in=unrecorded)


def _wanted(core: Core, form: ReadForm, asset: str, pointed: bytes | None) -> dict[Core, bytes]:
    """The version that has to be read, by its id in each coalition that has a record of it.

    That is the version that the decision rested on. Without a decision it is the newest, or else that of the sidecar.
    """
    linked = together(core, id_in_form(form.intent, "intent")) if form.intent else []
    intents = {
        each: pursuit.intent for each, own in linked if (pursuit := each.requester.pursuit(own)) is not None
    }
    if intents:
        return _decided_on(intents, asset, form.partition)
    newest = newest_heads(core.coalitions, asset, form.partition, read_in(core, form))
    if newest or pointed is None:
        return newest
    for each in core.coalitions.present():
        governance = each.holdings.governance()
        if governance is None or governance.governs(asset):
            return {each: pointed}
    return {core: pointed}


def _decided_on(
    intents: Mapping[Core, VerifiedRecord[Intent]], asset: str, partition: str
) -> dict[Core, bytes]:
    """The version of an input that the intents of a step name, or that has crossed into one of them."""
    wanted: dict[Core, bytes] = {}
    for core, intent in intents.items():
        if (named := _read_by(core, intent.body, asset, partition)) is not None:
            wanted[core] = named
        for slot in (slot for slots in crossed_by(core, intent.id).values() for slot in slots):
            if slot[1:3] == (asset, partition):
                wanted = {holder: made.id for holder, made in core.coalitions.versions_in(slot)} | wanted
    return wanted


def _verified(
    cleared: Cleared[Literal["read", "check"]], form: ReadForm, digest: bytes, pointed: bytes | None
) -> Iterator[ReadAnswer]:
    """For each coalition: whether its record of the version says that the bytes were made."""
    for core, made in cleared.request.versions:
        yield _compared(core, form, digest, made, pointed)


def _compared(
    core: Core, form: ReadForm, digest: bytes, actuation: VerifiedRecord[Actuation], pointed: bytes | None
) -> ReadAnswer:
    asset, wanted = asset_id(core, form.asset), actuation.id
    if (actuation.body.asset, actuation.body.partition) != (asset, form.partition):
        return _of_another(actuation.body, asset, form.partition)
    content = actuation.body.content
    if content.salted and not form.knows_salts:
        message = (
            f"{asset} has a salted digest, which this step cannot verify: upgrade Comity in its environment"
        )
        return ReadAnswer(False, wanted.hex(), [TermForm("salt_needed", {"asset": asset}, message=message)])
    if content.bound_by != "nothing" and (content.digest, content.size) != (digest, form.size):
        changed, keys = _changed(core, form, actuation, pointed), list(actuation.body.pseudonym_keys)
        return replace(changed, media_type=content.media_type, pseudonym_keys=keys)
    own = actuation.member == core.identity.member and not form.sidecar
    return ReadAnswer(
        admitted=True,
        actuation=wanted.hex(),
        rows=None if content.bound_by == "nothing" else content.rows,
        bound=content.bound_by != "nothing",
        sidecar=sidecar_for(core, wanted, own=True) if own else "",
    )


def _changed(
    core: Core, form: ReadForm, wanted: VerifiedRecord[Actuation], pointed: bytes | None
) -> ReadAnswer:
    """The answer for bytes that are not the wanted ones: of another slot or generation, or changed later."""
    body = wanted.body
    words = _slot_words(body.asset, body.partition)
    parameters: dict[str, int | str] = {"asset": body.asset, "writer": wanted.member}
    if body.partition:
        parameters["partition"] = body.partition
    parameters |= {"generation": body.generation, "run": run_behind(core, wanted.body).run}
    message = f"the bytes of {words} are not those that {wanted.member} made: {_version_words(core, wanted)}"
    message += ". Its digest is salted, so its file also needs its sidecar" * body.content.salted
    cause = TermForm("content_changed", parameters, message=message)
    beside = core.holdings.get(pointed, Actuation)
    if beside is None:
        return ReadAnswer(admitted=False, actuation=wanted.id.hex(), causes=[cause])
    other, back = beside.body, ""
    if (other.content.digest.hex(), other.content.size) == (form.digest, form.size):
        same_slot = (other.asset, other.partition) == (body.asset, body.partition)
        rolled_back = same_slot and _is_rolled_back(core, beside)
        if rolled_back or not any(unmet_by(Request("read", core, [(core, beside)]))):
            if not same_slot:
                return _of_another(other, body.asset, body.partition)
            where = _whereabouts(core, beside, wanted)
            found, needed = _version_words(core, beside), _version_words(core, wanted)
            message = (
                f"generation {other.generation} of {words} was rolled back, to generation {body.generation}"
                if rolled_back
                else f"the bytes are {found}, of {words}; wanted is {needed}{where}"
            )
            parameters["found"] = other.generation
            cause = TermForm("lineage_of_another", parameters, message=message)
            # If two processes of this organization put versions in place, the late one may have won. Only the newest
            # version is put back, not an older one that a decision rested on.
            heads = standing_heads(core, body.asset, body.partition, wanted.header.realm)
            if beside.member == core.identity.member and wanted.id in {head.actuation for head in heads}:
                back = body.content.digest.hex()
    return ReadAnswer(admitted=False, actuation=wanted.id.hex(), causes=[cause], put_back=back)


def _is_rolled_back(core: Core, made: VerifiedRecord[Actuation]) -> bool:
    """Whether this node's organization made a version and has rolled it back."""
    return made.member == core.identity.member and "rolled_back" in taken_back(core.holdings, made)


def _not_admitted(code: str, **parameters: str) -> ReadAnswer:
    return ReadAnswer(admitted=False, causes=[TermForm(code, dict(parameters))])


def read_in(core: Core, form: ReadForm) -> str:
    """The realm in which bytes are read for no intent."""
    return form.realm or usual_realm(core)


def _read_by(core: Core, intent: Intent, asset: str, partition: str) -> bytes | None:
    """The actuation that the decision rested on. If there are several versions, only that one may be read."""
    inputs = intent.inputs()
    # Mostly it is the newest. A search would load the records of all partitions, for each partition.
    heads = core.store.heads(asset, partition, coalition=core.coalition)
    for actuation_id in [head.actuation for head in heads if head.actuation in inputs] or sorted(inputs):
        record = core.holdings.get(actuation_id, Actuation)
        if record is not None and (record.body.asset, record.body.partition) == (asset, partition):
            return actuation_id
    return None


def _version_words(core: Core, made: VerifiedRecord[Actuation]) -> str:
    """Name a version by its generation, its time and the run that made it. No record says where its file lies."""
    run = run_behind(core, made.body)
    step = f", step {named(run.step)}" if run.step else ""
    by = f"run {named(run.run)} of {named(run.orchestrator)}{step}"
    return f"generation {made.body.generation}, made {date_of(made.header.at)} by {by}"


def _whereabouts(core: Core, found: VerifiedRecord[Actuation], wanted: VerifiedRecord[Actuation]) -> str:
    """The end of the sentence that says that one version was found and another one is wanted."""
    if wanted.member != core.identity.member:
        return ""
    is_newer = found.member == wanted.member and found.body.generation > wanted.body.generation
    if is_newer and any(each.backup <= found.header.at <= each.at for each in core.restored.read()):
        return ". This node was restored from a backup that is older than these bytes: materialize the asset again"
    # Two programs may make one asset, each in a folder of its own.
    return ", and lies where that run writes"


def _of_another(made: Actuation, asset: str, partition: str) -> ReadAnswer:
    """The answer for genuine bytes of another asset or partition."""
    wanted, found = _slot_words(asset, partition), _slot_words(made.asset, made.partition)
    parameters: dict[str, int | str] = {"asset": asset, "made": made.asset}
    if made.partition or partition:
        parameters |= {"partition": partition, "made_partition": made.partition}
    message = f"these are the genuine bytes of {found}, not of {wanted}"
    return ReadAnswer(admitted=False, causes=[TermForm("lineage_of_another", parameters, message=message)])


def _slot_words(asset: str, partition: str) -> str:
    return f"partition {partition} of {asset}" if partition else asset
