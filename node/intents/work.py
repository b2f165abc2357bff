"""Answers the bridge's reports about the work: the inputs that are read, and the versions that are made.

The bridge hashes. The node checks lineage and permits. Every answer here is about one slot of one intent of this node.
"""

from __future__ import annotations

import base64
import binascii
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final, Literal

from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.authority.findings import Finding, refuse, version_named
from comity.attestation.judgement.lineage import Epochs, actuation_problem, state_after
from comity.attestation.machines.aftermath import taken_back, weighed
from comity.attestation.machines.gathering import certificate_records
from comity.node.client.forms import (
    STARTED_TOGETHER_MAX,
    ActuationAnswer,
    ActuationForm,
    DiscardAnswer,
    DiscardForm,
    ReadAnswer,
    ReadForm,
    TermForm,
)
from comity.node.client.problems import Refused, id_in_form
from comity.node.core.core import Core
from comity.node.core.heads import standing_heads
from comity.node.intents.drafts import asset_id
from comity.node.intents.permit_use import (
    permitted_slot,
    promoted_partitions,
    require_free_slot,
    require_nothing_adverse,
    require_within,
)
from comity.node.intents.unnamed_runs import usual_realm
from comity.node.intents.version_words import of_another, run_of, slot_words, version_words, whereabouts
from comity.node.messages.misfits import misfit
from comity.node.messages.terms import cause_form, cause_of
from comity.node.store.port import Withheld
from comity.protocol.editions import Edition, excess
from comity.protocol.encoding import encode
from comity.protocol.envelope import SignedRecord, decode_record
from comity.protocol.errors import DecodeError, LocalProtocolError
from comity.protocol.execution import (
    Actuation,
    Claim,
    Content,
    Intent,
    ItemClass,
    Metering,
    Permit,
    Start,
    Verification,
)
from comity.protocol.extracts import source_of
from comity.protocol.relied import lineage_of
from comity.protocol.sidecar import Sidecar, decode_sidecar
from comity.protocol.spelling import column_spelled
from comity.protocol.verified import AnyRecord
from comity.protocol.ways import way_in

CHECKS_MAX: Final = 64
"""Reasons that one verification names, as its form has it."""
ITEMS_REPEATED: Final = 64
"""If an intent has more items, one sidecar in so many has the intent. With the intent in each, the sidecars of a step
would grow with the square of its partitions."""
SIDECARS_CHARS: Final = 4 * 1_048_576
"""Characters of sidecars in one answer. Once an answer has more, no other version joins it."""


def admit_sidecar(core: Core, text: str) -> bytes | None:
    """Take the records of a sidecar (base64); they verify like any others. Returns the id that it points at.

    Raises:
        DecodeError: the text is not a sidecar.
    """
    if not text:
        return None
    try:
        sidecar = decode_sidecar(base64.b64decode(text, validate=True))
    except (binascii.Error, ValueError) as exc:
        raise DecodeError("the sidecar is not base64") from exc
    records = [decode_record(data) for data in sidecar.records]
    named = records[0].header.coalition if records else None
    next((each for each in core.coalitions.beside(core) if each.coalition == named), core).admit(records)
    return sidecar.actuation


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


_FAILED_CHECK: Final = frozenset({"observation_failed"})


def lineage_problem(
    core: Core, actuation: AnyRecord, passed_over: frozenset[str] = frozenset()
) -> Finding | None:
    """Why this node does not admit an actuation as lineage, or None.

    It checks the certificate, the promotion and adverse records.

    Args:
        passed_over: codes of findings that are ignored here.
    """
    body: Actuation = actuation.body
    permit, intent = core.holdings.get(body.permit, Permit), core.holdings.get(body.intent, Intent)
    if actuation.header.outcome != "promoted" or permit is None or intent is None:
        return refuse("lineage_missing", asset=body.asset)
    epochs: Epochs = core.holdings.epochs
    held, _ = lineage_of((actuation.id,), core.holdings.get)
    problem = actuation_problem(actuation, permit, intent, held, epochs)
    if problem is not None:
        return problem
    adverse = weighed(core.holdings, actuation, core.clock.now())
    if adverse is None:
        raise Refused("governance_missing", "taxonomy or policies of the epoch have not arrived yet", 503)
    if actuation.id in adverse.struck:
        return refuse("input_struck", reason=adverse.struck[actuation.id], **version_named(actuation))
    against = (finding for findings in adverse.against.values() for finding in findings)
    return next((finding for finding in against if finding.cause.code not in passed_over), None)


def actuate(core: Core, form: ActuationForm, *, repeats: bool = False) -> ActuationAnswer:
    """Record what was made under a start as promoted, and answer with the sidecar to lay beside it.

    The versions in `also` are recorded with it, up to the first that cannot be. That one is refused, with its reason,
    when it is sent by itself.

    Args:
        repeats: whether the request may have been answered before. If a version was recorded under its start then, the
            record is the answer again.

    Raises:
        Refused: `start_unknown`, `not_permitted`, `permit_used`, `slot_taken`, `adverse_held`, `lineage_wrong`; nothing
            is recorded then.
    """
    if len(form.also) > STARTED_TOGETHER_MAX:
        raise Refused("form_invalid", f"also: more than {STARTED_TOGETHER_MAX} versions", 422)
    versions = _recordable(core, form, repeats=repeats)
    made: list[ActuationAnswer] = []
    size = longest = 0
    with core.store.batch(durable=True):
        while len(made) < len(versions) and size <= SIDECARS_CHARS:
            # The sidecars of a step are about as long as the first one, which is made alone. Few are longer.
            room = 1 + (SIDECARS_CHARS - size) // longest if longest else 1
            some = versions[len(made) :][:room]
            try:
                done = _promoted(core, some)
            except Refused:
                if made:
                    break
                raise
            made += done
            size += sum(len(each.sidecar) for each in done)
            longest = max(longest, *(len(each.sidecar) for each in done))
            if len(done) < len(some):
                break
    core.tell_news()
    first, *also = made
    return replace(first, also=also)


def count_recordable(core: Core, form: ActuationForm, *, repeats: bool = False) -> int:
    """The number of versions that `actuate` could record. Nothing is written.

    Raises:
        Refused: as `actuate`.
    """
    versions = _recordable(core, form, repeats=repeats)
    for count, each in enumerate(versions):
        try:
            _actuation(core, each, "promoted")
        except Refused:
            if count:
                return count
            raise
    return len(versions)


def record_twins(core: Core, forms: Sequence[ActuationForm]) -> None:
    """Record versions that another coalition has recorded. They exist, whatever has happened since their check.

    Raises:
        Refused: `start_unknown`, or the content is not permitted.
    """
    with core.store.batch(durable=True):
        _promoted(core, [_Version(form, *_begun(core, form)) for form in forms])


@dataclass(frozen=True, slots=True)
class _Version:
    """A version that may be recorded, and what it is made under. `held` is its record if it was recorded before."""

    form: ActuationForm
    asset: str
    started: AnyRecord
    permit: AnyRecord
    intent: AnyRecord
    held: AnyRecord | None = None


def _recordable(core: Core, form: ActuationForm, *, repeats: bool) -> list[_Version]:
    """The versions of a request, up to the first that may not be recorded.

    Raises:
        Refused: as `actuate`, for the first version.
    """
    asset, _, permit, intent = _begun(core, form)
    if way_in(intent.header.realm) == "dry_run":
        raise Refused("not_permitted", "a dry run is verified and taken away: it promotes nothing")
    if source_of(asset) and core.holdings.edition >= Edition.THIRD:
        raise Refused("not_permitted", f"{asset} is the name of an extract, which never becomes a version")
    under = core.holdings.under(permit.id)
    filled = promoted_partitions(under, permit.id, asset)
    promoted = (r for r in under if r.header.outcome == "promoted" and _is_own(core, r)) if repeats else ()
    known = {(record.body.start, record.body.partition): record for record in promoted}
    found: list[_Version] = []
    # No record of others arrives during this call, so one look serves all versions.
    looked = False
    for each in (form, *form.also):
        try:
            begun = _begun(core, each)
            if (begun[0], begun[2].id) != (asset, permit.id):
                break
            held = known.get((begun[1].id, each.partition))
            if held is None or not _is_same_version(each, held.body):
                held = None
                if each.partition in filled:
                    raise Refused("permit_used", "something was made under this permit already")
                require_free_slot(core, intent, asset, each.partition)
                if not looked:
                    require_nothing_adverse(core.holdings, intent, permit)
                    looked = True
        except Refused:
            if found:
                break
            raise
        found.append(_Version(each, *begun, held))
        filled.add(each.partition)
    return found


def _is_own(core: Core, record: AnyRecord) -> bool:
    return isinstance(record.body, Actuation) and record.member == core.identity.member


def _is_same_version(form: ActuationForm | DiscardForm, made: Actuation) -> bool:
    content = made.content
    return (made.partition, content.digest.hex(), content.size) == (form.partition, form.digest, form.size)


def _promoted(core: Core, versions: Sequence[_Version]) -> list[ActuationAnswer]:
    """Record versions, up to the first whose content is not permitted. Everything else was checked before.

    Raises:
        Refused: the content of the first version is not permitted.
    """
    ids: list[bytes] = []
    written: list[SignedRecord] = []
    for each in versions:
        if each.held is not None:
            ids.append(each.held.id)
            continue
        try:
            record = _actuation(core, each, "promoted")
        except Refused:
            if ids:
                break
            raise
        ids.append(record.id)
        written.append(record)
    rejected = core.admit(written, own=True, durable=True, tell=False).rejected
    if rejected:
        raise Refused("actuation_unwritable", misfit(rejected[0][1]), 422)
    core.store.save_withheld(
        Withheld(
            intent=each.intent.id,
            asset=each.asset,
            obligation=entry.obligation,
            column=entry.column,
            rows=entry.rows,
            values=tuple(entry.values),
            partition=each.form.partition,
        )
        for each in versions[: len(ids)]
        if each.held is None
        for entry in each.form.withheld
    )
    return [ActuationAnswer(actuation=i.hex(), sidecar=sidecar_for(core, i, own=True)) for i in ids]


def discard(core: Core, form: DiscardForm, *, repeats: bool = False) -> DiscardAnswer:
    """Record what was staged under a start, and why it is not promoted. Readers see neither.

    Args:
        repeats: whether the request may have been answered before. The records of that answer are the answer again.

    Raises:
        Refused: `start_unknown`, `permit_used`, `actuation_unwritable`.
    """
    staged, said = discard_records(core, form, repeats=repeats)
    admission = core.admit([staged, said], own=True, durable=True)
    if admission.rejected:
        raise Refused("actuation_unwritable", misfit(admission.rejected[0][1]), 422)
    return DiscardAnswer(actuation=staged.id.hex(), verification=said.id.hex())


def discard_records(core: Core, form: DiscardForm, *, repeats: bool) -> tuple[SignedRecord, SignedRecord]:
    """The actuation and the verification of a discard. Nothing is written.

    Raises:
        Refused: as `discard`.
    """
    asset, started, permit, intent = _begun(core, form)
    if form.partition in promoted_partitions(core.holdings.under(permit.id), permit.id, asset):
        raise Refused("permit_used", "something was made under this permit already")
    for record in core.holdings.under(permit.id) if repeats else ():
        if _is_own(core, record) and record.header.outcome == "staged" and record.body.start == started.id:
            about = (*core.holdings.about(record.id), *core.holdings.adverse_about({record.id}))
            said = [r for r in about if r.header.kind == "verification" and r.member == record.member]
            if _is_same_version(form, record.body) and said:
                return record.record, said[0].record
    described = form.digest, form.size, form.media_type, form.partition, form.rows
    content = ActuationForm(form.intent, form.start, form.asset, *described)
    staged = _actuation(core, _Version(content, asset, started, permit, intent), "staged")
    checks = tuple(cause_of(term) for term in form.causes[:CHECKS_MAX])
    try:
        failed = core.identity.author.write(
            "verification",
            Verification(salt=NO_SALT, checks=checks),
            core.clock.now(),
            subject=(staged.id,),
            outcome="passed" if form.passed else "failed",
            realm=staged.header.realm,
        )
    except (LocalProtocolError, DecodeError) as exc:
        raise Refused("actuation_unwritable", misfit(exc), 422) from exc
    return staged, failed


def _begun(core: Core, form: ActuationForm | DiscardForm) -> tuple[str, AnyRecord, AnyRecord, AnyRecord]:
    """The asset, the start, the permit and the intent of work that was begun.

    Raises:
        Refused: `start_unknown`.
    """
    intent_id = id_in_form(form.intent, "intent")
    asset = asset_id(core, form.asset)
    started = core.holdings.get(id_in_form(form.start, "start"), Start)
    if started is None or started.body.intent != intent_id:
        raise Refused("start_unknown", "no such start of this intent", 404)
    permit = core.holdings.get(started.body.permit, Permit)
    asked = core.holdings.get(intent_id, Intent)
    if permit is None or asked is None or started.body.asset != asset:
        raise Refused("start_unknown", "the start is of another asset", 409)
    if not started.body.covers(form.partition):
        raise Refused("start_unknown", "the start is of another partition", 409)
    return asset, started, permit, asked


def _actuation(core: Core, version: _Version, outcome: str) -> SignedRecord:
    form, asset, permit, intent = version.form, version.asset, version.permit, version.intent
    group, item, claim = _slot(intent.body, permit.body, asset, form.partition)
    body = Actuation(
        salt=NO_SALT,
        intent=intent.id,
        permit=permit.id,
        start=version.started.id,
        asset=asset,
        generation=item.generation,
        attempt=version.started.body.attempt,
        content=Content(
            digest=id_in_form(form.digest, "digest"),
            size=form.size,
            media_type=form.media_type,
            rows=form.rows,
            columns=tuple(map(column_spelled, form.columns)),
            bound_by=_bound_by(core, form),
        ),
        metering=Metering(
            authority=intent.body.credential, rows=form.rows, bytes=form.size, duration_ms=form.duration_ms
        ),
        inputs=tuple(
            sorted({*group.inputs, *item.inputs, *_parents_made(core, permit, intent.body, group, form)})
        ),
        partition=form.partition,
        previous=item.previous,
        subjects=id_in_form(form.subjects, "subjects") if form.subjects else None,
        pseudonym_keys=tuple(form.pseudonym_keys),
        signature=form.signature if claim.state.context_key else b"",
    )
    if outcome == "promoted":
        require_within(body, claim, group)
    if (found := excess(body, core.holdings.edition)) is not None:
        what = f"{found.count} {found.what} where the epoch's engines read {found.most}"
        raise Refused("actuation_unwritable", what, 422)
    try:
        record = core.identity.author.write(
            "actuation",
            body,
            core.clock.now(),
            subject=(permit.id,),
            outcome=outcome,
            realm=claim.state.realm,
            governance=state_after(claim),
        )
    except (LocalProtocolError, DecodeError) as exc:
        raise Refused("actuation_unwritable", misfit(exc, body), 422) from exc
    return record


def _parents_made(
    core: Core, permit: AnyRecord, intent: Intent, group: ItemClass, form: ActuationForm
) -> Iterator[bytes]:
    """The versions under the same permit that a version is made from."""
    if not group.parents:
        return
    parents = {intent.classes[i].asset for i in group.parents}
    for record in core.holdings.under(permit.id):
        made = record.body
        if not isinstance(made, Actuation) or record.header.outcome != "promoted":
            continue
        if made.asset in parents and (not form.partition or made.partition in ("", form.partition)):
            yield record.id


def _bound_by(core: Core, form: ActuationForm) -> Literal["nothing", "table", "value"] | None:
    """The value for the record. Under the first edition the field does not exist, and the media type says the same."""
    if core.holdings.edition is Edition.FIRST and form.bound_by != "nothing":
        return None
    return form.bound_by or None


def _slot(intent: Intent, permit: Permit, asset: str, partition: str) -> tuple[Any, Any, Claim]:
    found = permitted_slot(intent, permit, asset, partition)
    if found is None:
        raise Refused("not_permitted", f"the permit says nothing of {asset} {partition}".rstrip())
    return found


def sidecar_for(core: Core, actuation: bytes, *, own: bool = False) -> str:
    """The sidecar of an actuation, in base64. It is the same whenever somebody asks.

    Args:
        own: whether it lies beside the organization's own version. A partner may lack the other records, so the
            sidecar of a copy always has all.
    """
    made = core.holdings.get(actuation, Actuation)
    start = core.holdings.get(made.body.start, Start) if made is not None else None
    if made is not None and start is not None and own and _is_repeated(core, made.body):
        records = [made.record, start.record]
    else:
        records = certificate_records(core.holdings, actuation)
    sidecar = Sidecar(actuation=actuation, records=tuple(r.encoded() for r in records))
    return base64.b64encode(encode(sidecar)).decode()


def _is_repeated(core: Core, made: Actuation) -> bool:
    """Whether the sidecar of another output has the intent of a version, with all its items."""
    intent = core.holdings.get(made.intent, Intent)
    classes = intent.body.classes if intent is not None else ()
    if sum(len(each.items) for each in classes) <= ITEMS_REPEATED:
        return False
    before = 0
    for each in classes:
        place = each.index_of(made.partition) if each.asset == made.asset else None
        if place is not None and (before + place) % ITEMS_REPEATED == 0:
            return False
        before += len(each.items)
    return True
