"""Records that an output is promoted or discarded, in each coalition that has decided on it.

The bridge hashes, and the node checks the permit. All coalitions check a request before the first one writes. The first
is one with partners if there is any, and the bridge gets its ids and its sidecars. If the node stops between two
stores, `comity.node.maintenance.twins` writes the missing records at its next start.

Spec: docs/spec/crossing.md section 4.
"""

from __future__ import annotations

import hmac
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final, Literal

from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.judgement.claims import PermittedItem, permitted_classes, permitted_items
from comity.attestation.judgement.following import labels_of
from comity.attestation.judgement.lineage import state_after
from comity.node.clearance.clearing import clear
from comity.node.clearance.request import HeldPermit, Request
from comity.node.client.forms import (
    STARTED_TOGETHER_MAX,
    ActuationAnswer,
    ActuationForm,
    DiscardAnswer,
    DiscardForm,
)
from comity.node.client.problems import Refused, id_in_form
from comity.node.core.core import Core
from comity.node.core.crossed import together
from comity.node.facts.assets import asset_id
from comity.node.facts.permit_use import (
    promoted_partitions,
    require_free_slot,
    require_within,
)
from comity.node.facts.salting import Permitted, hides_discarded, needs_salt
from comity.node.facts.sealing import inputs_permitted, is_sealed, sealed_outputs
from comity.node.facts.versions import verdicts_on, work_on
from comity.node.intents.deciding.decisions import Linked, deciders_of
from comity.node.intents.work.sidecars import sidecar_for
from comity.node.messages.misfits import misfit
from comity.node.messages.terms import cause_of
from comity.node.store.rows import Withheld
from comity.protocol.column_classes import column_key
from comity.protocol.editions import Edition, excess
from comity.protocol.encoding import encode
from comity.protocol.envelope import SignedRecord
from comity.protocol.errors import DecodeError, LocalProtocolError
from comity.protocol.execution import Actuation, Content, Intent, Metering, Permit, Start, Verification
from comity.protocol.extracts import source_of
from comity.protocol.sealing import SECRET_ID_BYTES, salt_of
from comity.protocol.sealing import salted as salted_digest
from comity.protocol.spelling import column_as_written, column_spelled
from comity.protocol.verified import AnyRecord, VerifiedRecord, only
from comity.protocol.ways import way_in

CHECKS_MAX: Final = 64
"""Reasons that one verification names, as its form has it."""
SIDECARS_CHARS: Final = 4 * 1_048_576
"""Characters of sidecars in one answer. Once an answer has more, no other version joins it."""


def actuate(core: Core, form: ActuationForm, *, repeats: bool = False) -> ActuationAnswer:
    """Record what was made under a start as promoted, and answer with the sidecar to lay beside it.

    The versions in `also` are recorded with it, up to the first that cannot be. That one is refused, with its reason,
    when it is sent by itself.

    Args:
        repeats: whether the request may have been answered before. If a version was recorded under its start then, the
            record is the answer again.

    Raises:
        Refused: `start_unknown`, `not_permitted`, `permit_used`, `slot_taken`, `adverse_held`, `lineage_wrong`,
            `salt_needed`; nothing is recorded then.
    """
    if len(form.also) > STARTED_TOGETHER_MAX:
        raise Refused("form_invalid", f"also: more than {STARTED_TOGETHER_MAX} versions", 422)
    for one in (each for each in (form, *form.also) if each.seal):
        # With the salt of another version, a permit for this one would get the key of that one.
        if one.seal[SECRET_ID_BYTES:] != salt_of(id_in_form(one.start, "start"), one.partition):
            raise Refused("form_invalid", "seal: it is not the one that came with the start", 422)
    (first, own), *others = _deciders(core, form)
    forms = [replace(v, intent=own.hex()) if v.intent == form.intent else v for v in (form, *form.also)]
    twins: dict[Core, list[ActuationForm]] = {}
    for each, its in others:
        started = _starts(each, its, first, form)
        twins[each] = [replace(v, intent=its.hex(), start=_start_of(started, v.partition)) for v in forms]
    counts = (_count_recordable(each, listed, repeats=repeats) for each, listed in twins.items())
    _require_salt(
        {first: forms[0]} | {core: listed[0] for core, listed in twins.items()}, forms, repeats=repeats
    )
    made = _recorded(first, forms[: min(counts, default=len(forms))], repeats=repeats)
    for each, listed in twins.items():
        left = listed[: len(made)]
        while left:
            del left[: len(_recorded(each, left, repeats=repeats))]
    return replace(made[0], also=made[1:])


def _step_of(forms: Mapping[Core, ActuationForm | DiscardForm]) -> tuple[list[Permitted], str]:
    """The step of a request in each of its coalitions, and its asset. Raises: Refused: `start_unknown`."""
    begun = {core: _begun(core, form) for core, form in forms.items()}
    step = [(core, intent, permit) for core, (_, _, permit, intent) in begun.items()]
    return step, next(iter(begun.values()))[0]


def _require_salt(
    first: Mapping[Core, ActuationForm], forms: Sequence[ActuationForm], *, repeats: bool
) -> None:
    """Refuse versions of one asset with a plain digest that would give them away.

    Args:
        first: the request for the first of them, in each coalition.
    """
    if all(form.salted or form.bound_by == "nothing" for form in forms):
        return
    step, asset = _step_of(first)
    if not needs_salt(step, asset):
        return
    # Other reasons come first, and a request may have been answered before the rule held.
    versions = _recordable(step[0][0], forms, repeats=repeats)
    if any(version.held is None for version in versions):
        raise Refused(
            "salt_needed",
            f"{asset} is sealed or under each_version, and its digest is not salted: members could confirm a guess",
            hint="return a table, upgrade Comity in the step's environment, and run the step again",
        )


def _deciders(core: Core, form: ActuationForm | DiscardForm) -> Linked:
    return deciders_of(together(core, id_in_form(form.intent, "intent")), asset_id(core, form.asset))


def _starts(
    core: Core, intent: bytes, first: Core, form: ActuationForm | DiscardForm
) -> list[VerifiedRecord[Start]]:
    """The starts of an asset under an intent, by the run that has the start of a form. The newest comes first."""
    named = first.holdings.get(id_in_form(form.start, "start"), Start)
    if named is None:
        raise Refused("start_unknown", "no such start of this intent", 404)
    starts, wanted = only(Start, reversed(work_on(core, intent))), (named.body.asset, named.body.run.run)
    return [each for each in starts if (each.body.asset, each.body.run.run) == wanted]


def _start_of(started: Sequence[VerifiedRecord[Start]], partition: str) -> str:
    """The id of the newest start of a partition; an id that no record has if there is none."""
    return next((each.id for each in started if each.body.covers(partition)), bytes(32)).hex()


def _recorded(core: Core, forms: Sequence[ActuationForm], *, repeats: bool) -> list[ActuationAnswer]:
    """Record versions in one coalition, as many as may be recorded and as one answer holds."""
    versions = _recordable(core, forms, repeats=repeats)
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
    return made


def _count_recordable(core: Core, forms: Sequence[ActuationForm], *, repeats: bool) -> int:
    """The number of versions that `actuate` could record. Nothing is written.

    Raises:
        Refused: as `actuate`.
    """
    versions = _recordable(core, forms, repeats=repeats)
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
    started: VerifiedRecord[Start]
    permit: VerifiedRecord[Permit]
    intent: VerifiedRecord[Intent]
    held: VerifiedRecord[Actuation] | None = None


def _recordable(core: Core, forms: Sequence[ActuationForm], *, repeats: bool) -> list[_Version]:
    """The versions of a request, up to the first that may not be recorded.

    Raises:
        Refused: as `actuate`, for the first version.
    """
    asset, _, permit, intent = _begun(core, forms[0])
    if way_in(intent.header.realm) == "dry_run":
        raise Refused("not_permitted", "a dry run is verified and discarded: it commits nothing")
    if source_of(asset) and core.holdings.edition >= Edition.THIRD:
        raise Refused("not_permitted", f"{asset} is the name of an extract, which never becomes a version")
    is_sealed = any(each.group.asset == asset for each in sealed_outputs(core, intent.body, permit.body))
    under = core.holdings.under(permit.id)
    filled = promoted_partitions(under, permit.id, asset)
    promoted = _own(core, under, "promoted") if repeats else ()
    known = {(record.body.start, record.body.partition): record for record in promoted}
    found: list[_Version] = []
    # No record of others arrives during this call, so one look serves all versions.
    looked = False
    for each in forms:
        try:
            begun = _begun(core, each)
            if (begun[0], begun[2].id) != (asset, permit.id):
                break
            held = known.get((begun[1].id, each.partition))
            if held is None or not _is_same_version(each, held.body):
                held = None
                if each.partition in filled:
                    raise Refused("permit_used", "something was written under this permit already")
                require_free_slot(core, intent, asset, each.partition)
                if is_sealed and not each.seal:
                    raise Refused("store_not_sealing", f"policy seals {asset}, and this version is in clear")
                if not looked:
                    clear(Request("finish", core, permits=[HeldPermit(core, intent, permit)]))
                    looked = True
        except Refused:
            if found:
                break
            raise
        found.append(_Version(each, *begun, held))
        filled.add(each.partition)
    return found


def _own(core: Core, records: Iterable[AnyRecord], outcome: str) -> list[VerifiedRecord[Actuation]]:
    own = (each for each in only(Actuation, records) if each.member == core.identity.member)
    return [each for each in own if each.header.outcome == outcome]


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
            values=() if entry.values and _has_sealed(core, each) else tuple(entry.values),
            partition=each.form.partition,
        )
        for each in versions[: len(ids)]
        if each.held is None
        for entry in each.form.withheld
    )
    return [ActuationAnswer(actuation=i.hex(), sidecar=sidecar_for(core, i, own=True)) for i in ids]


def _has_sealed(core: Core, version: _Version) -> bool:
    """Whether a version is sealed, or is made from sealed data."""
    classes = permitted_classes(version.intent.body, version.permit.body.claims)
    read = inputs_permitted(core, version.intent, (c for c in classes if c.group.asset == version.asset))
    return bool(version.form.seal) or any(is_sealed(*each) for each in read)


def discard(core: Core, form: DiscardForm, *, repeats: bool = False) -> DiscardAnswer:
    """Record what was staged under a start, and why it is not promoted. Readers see neither.

    Args:
        repeats: whether the request may have been answered before. The records of that answer are the answer again.

    Raises:
        Refused: `start_unknown`, `permit_used`, `actuation_unwritable`.
    """
    (first, own), *others = _deciders(core, form)
    forms = {first: replace(form, intent=own.hex())}
    for each, its in others:
        started = _start_of(_starts(each, its, first, form), form.partition)
        forms[each] = replace(form, intent=its.hex(), start=started)
    if salted := hides_discarded(*_step_of(forms)):
        # Nobody needs this salt again. It is derived, so that a repeated request gets the same records.
        salt = hmac.digest(
            first.identity.author.salt_key, encode(["discard", form.start, form.partition]), "sha256"
        )
        digest = salted_digest(id_in_form(form.digest, "digest").hex(), salt)
        forms = {holder: replace(asked, digest=digest) for holder, asked in forms.items()}
    records = {
        holder: _discard_records(holder, asked, repeats=repeats, salted=salted)
        for holder, asked in forms.items()
    }
    stored = [_discarded(each, *signed) for each, signed in records.items()]
    return stored[0]


def discard_twin(core: Core, form: DiscardForm, *, salted: bool) -> None:
    """Record in one coalition a discard that another one has recorded.

    Raises:
        Refused: as `discard`.
    """
    _discarded(core, *_discard_records(core, form, repeats=False, salted=salted))


def _discarded(core: Core, staged: SignedRecord, said: SignedRecord) -> DiscardAnswer:
    admission = core.admit([staged, said], own=True, durable=True)
    if admission.rejected:
        raise Refused("actuation_unwritable", misfit(admission.rejected[0][1]), 422)
    return DiscardAnswer(actuation=staged.id.hex(), verification=said.id.hex())


def _discard_records(
    core: Core, form: DiscardForm, *, repeats: bool, salted: bool
) -> tuple[SignedRecord, SignedRecord]:
    """The actuation and the verification of a discard. Nothing is written.

    Raises:
        Refused: as `discard`.
    """
    asset, started, permit, intent = _begun(core, form)
    if form.partition in promoted_partitions(core.holdings.under(permit.id), permit.id, asset):
        raise Refused("permit_used", "something was written under this permit already")
    for record in _own(core, core.holdings.under(permit.id), "staged") if repeats else ():
        is_same = record.body.start == started.id and _is_same_version(form, record.body)
        if is_same and (verdicts := verdicts_on(core, record)):
            return record.record, verdicts[0].record
    described = form.digest, form.size, form.media_type, form.partition, form.rows
    content = ActuationForm(form.intent, form.start, form.asset, *described, salted=salted)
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


def _begun(
    core: Core, form: ActuationForm | DiscardForm
) -> tuple[str, VerifiedRecord[Start], VerifiedRecord[Permit], VerifiedRecord[Intent]]:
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
    permitted = next(permitted_items(intent.body, permit.body, asset, form.partition), None)
    if permitted is None:
        raise Refused("not_permitted", f"the permit says nothing of {asset} {form.partition}".rstrip())
    item, claim = permitted.item, permitted.claim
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
            salted=form.salted,
        ),
        metering=Metering(
            authority=intent.body.credential, rows=form.rows, bytes=form.size, duration_ms=form.duration_ms
        ),
        inputs=tuple(sorted({*permitted.inputs(), *_parents_made(core, permit.id, permitted)})),
        partition=form.partition,
        previous=item.previous,
        subjects=id_in_form(form.subjects, "subjects") if form.subjects else None,
        pseudonym_keys=tuple(form.pseudonym_keys),
        signature=form.signature if claim.state.context_key else b"",
        seal=form.seal or None,
    )
    if outcome == "promoted":
        require_within(body, permitted)
        _require_classes_kept(core, body, permitted, form.older_columns)
    if (found := excess(body, core.holdings.edition)) is not None:
        what = f"{found.count} {found.what} where the coalition's engines read {found.most}"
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


def _require_classes_kept(
    core: Core, body: Actuation, permitted: PermittedItem, older: Sequence[str]
) -> None:
    """Refuse a version whose older rows would lose a class. Columns that the policy lists have the policy's classes."""
    before, governance = (
        core.holdings.get(body.previous if older else None, Actuation),
        core.holdings.governance(),
    )
    if before is None or before.header.governance is None or governance is None:
        return
    rules = filter(None, (bundle.rule_for(body.asset) for bundle in governance.bundles))
    listed = {column_key(column.name) for rule in rules for column in rule.columns}
    names = [name for name in map(column_spelled, older) if column_key(name) not in listed]
    now = labels_of(governance, permitted.claim.state.column_classes, names, of=body.asset)
    for name, labels in labels_of(
        governance, before.header.governance.column_classes, names, of=body.asset
    ).items():
        for lost in sorted({given for given, _ in labels} - {given for given, _ in now[name]}):
            text = f"the store keeps older values of the class {lost} in {column_as_written(name)!r}"
            hint = (
                "remove the older rows, or declare the column with its class in the definition or the policy"
            )
            raise Refused("older_rows_classed", text, hint=hint)


def _parents_made(core: Core, permit: bytes, child: PermittedItem) -> Iterator[bytes]:
    """The versions under the same permit that a version is made from."""
    parents, partition = {child.intent.classes[i].asset for i in child.group.parents}, child.item.partition
    for made in only(Actuation, core.holdings.under(permit)) if parents else ():
        is_parent = made.body.asset in parents and (not partition or made.body.partition in ("", partition))
        if is_parent and made.header.outcome == "promoted":
            yield made.id


def _bound_by(core: Core, form: ActuationForm) -> Literal["nothing", "table", "value"] | None:
    """The value for the record. Under the first edition the field does not exist, and the media type says the same."""
    if core.holdings.edition is Edition.FIRST and form.bound_by != "nothing":
        return None
    return form.bound_by or None
