"""Hold workers to the bounds of their tokens: the assets that they may make, and the realm.

A worker makes the versions that its token covers, and does everything else for those alone: it reads inputs under its
own intents, starts, records, discards, checks and publishes. Steps that no policy covers have no bounds. Functions of
the core.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import singledispatch

from comity.node.client.forms import (
    ActuationForm,
    CheckForm,
    DiscardForm,
    FailureForm,
    PublishedForm,
    ReadForm,
    RefusalForm,
    StartForm,
    StepForm,
)
from comity.node.client.governance_forms import ReleaseForm
from comity.node.client.launch_forms import EndedRunForm, LaunchForm
from comity.node.client.problems import Refused, id_in_form
from comity.node.core.core import Core
from comity.node.facts.assets import asset_id
from comity.node.facts.held_runs import HeldRun, held_run
from comity.node.facts.unnamed_runs import realm_under
from comity.node.home.workers import WorkerToken
from comity.node.intents.drafting.authorities import realm_foreseen
from comity.node.intents.drafting.drafts import RUN_CHARS, is_governed, is_observed
from comity.node.intents.runs.launches import step_form
from comity.protocol.execution import Actuation, Intent
from comity.protocol.governance import Credential


def require_within(core: Core, worker: WorkerToken, asked: object) -> None:
    """Check a request of a worker. `asked` is its form, or the id of an intent as bytes.

    Raises:
        Refused: `outside_of_token`, with the asset or the realm, the name of the token, and what to do.
    """
    _check(asked, core, worker)


def is_within(core: Core, worker: WorkerToken, asked: object) -> bool:
    """Whether a worker may ask for this."""
    try:
        _check(asked, core, worker)
    except Refused:
        return False
    return True


@singledispatch
def _check(asked: object, core: Core, worker: WorkerToken) -> None:
    """A form without a function of its own is a mistake of a route. Nobody may get through by it."""
    del core, worker
    raise TypeError(f"no bounds are known for {type(asked).__name__}")


@_check.register
def _(asked: StepForm, core: Core, worker: WorkerToken) -> None:
    if not asked.outputs or is_observed(core, asked) or not is_governed(core, asked):
        return
    _require_assets(core, worker, (output.asset for output in asked.outputs))
    _require_realm(worker, realm_foreseen(core, asked.credential, asked.ticket))


@_check.register
def _(asked: LaunchForm, core: Core, worker: WorkerToken) -> None:
    for unit in (*asked.steps, *asked.later):
        _check(step_form(asked, unit), core, worker)


@_check.register
def _(asked: bytes, core: Core, worker: WorkerToken) -> None:
    """The id of an intent. If it is not held here, the route says so."""
    record = core.holdings.get(asked, Intent)
    if record is None:
        return
    _require_assets(core, worker, (group.asset for group in record.body.classes))
    credential = core.holdings.get(record.body.credential, Credential)
    known = credential is not None
    # In a less harmful way the work has another realm than its credential.
    _require_realm(worker, realm_under(credential.body) if known and credential else record.header.realm)


@_check.register(StartForm)
@_check.register(DiscardForm)
def _(asked: StartForm | DiscardForm, core: Core, worker: WorkerToken) -> None:
    _check(id_in_form(asked.intent, "intent"), core, worker)
    _require_assets(core, worker, (asked.asset,))


@_check.register
def _(asked: ActuationForm, core: Core, worker: WorkerToken) -> None:
    for each in (asked, *asked.also):
        _check(id_in_form(each.intent, "intent"), core, worker)
        _require_assets(core, worker, (each.asset,))


@_check.register
def _(asked: FailureForm, core: Core, worker: WorkerToken) -> None:
    _check(id_in_form(asked.intent, "intent"), core, worker)


@_check.register
def _(asked: ReadForm, core: Core, worker: WorkerToken) -> None:
    if asked.intent:
        # The node admits only the inputs that the intent names.
        _check(id_in_form(asked.intent, "intent"), core, worker)
    else:
        _require_assets(core, worker, (asked.asset,))
        if asked.realm:
            _require_realm(worker, asked.realm)


@_check.register(CheckForm)
@_check.register(PublishedForm)
@_check.register(ReleaseForm)
def _(asked: CheckForm | PublishedForm | ReleaseForm, core: Core, worker: WorkerToken) -> None:
    made = core.holdings.get(id_in_form(asked.actuation, "actuation"), Actuation)
    if made is not None:
        _require_assets(core, worker, (made.body.asset,))
        _check(made.body.intent, core, worker)


@_check.register
def _(asked: RefusalForm, core: Core, worker: WorkerToken) -> None:
    _require_assets(core, worker, asked.assets)
    known = _read_in(core, worker, asked.run) if asked.inputs else frozenset[bytes]()
    for read in asked.inputs:
        made = core.holdings.get(id_in_form(read.actuation, "actuation"), Actuation)
        if made is not None and made.id not in known:
            _require_assets(core, worker, (made.body.asset,))


def _read_in(core: Core, worker: WorkerToken, run: str) -> frozenset[bytes]:
    """The versions that the worker's intents of a run rest on."""
    # No other id belongs to a run, and the store could not look for it.
    rows = core.store.intents(run=run[:RUN_CHARS]) if run.isprintable() else ()
    intents = (core.holdings.get(row.intent, Intent) for row in rows if is_within(core, worker, row.intent))
    return frozenset[bytes]().union(*(intent.body.inputs() for intent in intents if intent is not None))


@_check.register
def _(asked: EndedRunForm, core: Core, worker: WorkerToken) -> None:
    held = held_run(core, asked.run)
    if held is not None:
        _check(held, core, worker)


@_check.register
def _(asked: HeldRun, core: Core, worker: WorkerToken) -> None:
    for step in asked.steps:
        if step.intent:
            _check(bytes.fromhex(step.intent), core, worker)
        else:
            _require_assets(core, worker, (str(each["asset"]) for each in step.assets))
            _require_realm(worker, step.realm)


def _require_assets(core: Core, worker: WorkerToken, names: Iterable[str]) -> None:
    for asset in (asset_id(core, name) for name in names):
        if not worker.covers(asset):
            raise Refused(
                "outside_of_token",
                f"{asset} is not among the assets of the worker {worker.name}: {', '.join(worker.assets)}",
                hint=f"run the step where the token covers it, or issue another token: comity worker issue NAME --asset"
                f" {asset}",
            )


def _require_realm(worker: WorkerToken, realm: str) -> None:
    if realm != worker.realm:
        raise Refused(
            "outside_of_token",
            f"the work is in the realm {realm}, and the worker {worker.name} is for {worker.realm}",
            hint=f"issue another token: comity worker issue NAME --realm {realm}",
        )
