"""The tools of an agent, as its node does them. Every call is kept with what became of it."""

from __future__ import annotations

import secrets
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Final, TypeVar

import msgspec
import trio

from comity.node.agents import permits, telling
from comity.node.agents import tables as catalogue
from comity.node.agents.delegations import Agent, agent_of, agent_under
from comity.node.agents.tables import TABLES_MAX, Table
from comity.node.api import step_requests
from comity.node.api.context import RequestContext, brought
from comity.node.client import agent_forms as forms
from comity.node.client.agent_forms import AgentForm, AssetsAnswer, Cell, ResultAnswer, ToolAnswer
from comity.node.client.forms import ContextForm, ExplainAnswer, InputForm, StepAnswer, StepForm
from comity.node.client.problems import Refused
from comity.node.client.runner_forms import Describe, Described, Done, Job, Parse, Permitted, Run
from comity.node.facts.agents import parted, requests_of
from comity.node.facts.assets import asset_id, named_here
from comity.node.intents.deciding import decisions
from comity.node.intents.deciding.forecasts import explain_jointly
from comity.node.intents.drafting.authorities import Defaults
from comity.node.messages.misfits import misfit
from comity.node.store.agent_requests import AgentRequest
from comity.protocol.errors import ComityError
from comity.protocol.execution import Intent
from comity.protocol.extracts import Statement, extract_of
from comity.protocol.identifiers import member_of
from comity.protocol.limits import ASK_AGE_S_MAX, INPUTS_MAX, SALT_BYTES

VOTES_S: Final = 10.0
"""How long a first answer waits for the votes of the members."""
LOOK_S: Final = 0.1
"""Time between two looks at an intent of which no change is told, such as that of a further coalition."""
OPENINGS_MAX: Final = 64
"""The newest permits of an agent that are tried for a query, before a new one is asked for."""
SLOTS_ASKED_MAX: Final = 16
"""`explain` asks partners for newer versions of at most so many partitions. A query asks for all."""
TYPE_BYTES: Final = 10
"""The usual length of the type of a column."""
TRIES_MAX: Final = 3
"""How often one call begins, if a list or a decision changes while it is at work."""
ARGUMENTS_BYTES_MAX: Final = 524_288
"""Wrong arguments are kept up to this size, which holds the longest statement."""
_PERMITTED: Final = ("execute", "restrict")
_OF_STATEMENT: Final = ("sql_wrong", "not_a_query", "query_timeout", "query_memory", "answer_large")
_DECLINED: Final = "somebody has declined it: ask for something else, or wait for another person"

T = TypeVar("T")


class _JobError(Refused):
    def __init__(self, done: Done, hint: str = "") -> None:
        super().__init__(done.code, done.message, hint=hint)
        self.done = done


class _OutdatedError(ComityError):
    """A new request would be answered in another way by now."""


async def call_tool(at: RequestContext, form: AgentForm) -> ToolAnswer:
    """Answer one call. If the agent is known, an error is an answer of the tool's own type.

    Raises:
        Refused: as `agent_of`; `form_invalid` if there is no such tool.
    """
    if form.tool not in forms.TOOLS:
        raise Refused(
            "form_invalid", f"there is no tool {form.tool!r:.40}: use {', '.join(forms.TOOLS)}", 422
        )

    def begun() -> _Call:
        agent = agent_of(at.core, form)
        kept = form.arguments if len(msgspec.json.encode(form.arguments)) <= ARGUMENTS_BYTES_MAX else {}
        request = AgentRequest(
            form.run(), at.core.clock.now(), agent.subject, agent.first.id.hex(), form.tool, kept
        )
        requests_of(at.core).save(request)
        return _Call(at, agent, request, form.tickets, is_counted=form.tool in ("query", "make"))

    async with at.surroundings.runners.calls.turn("", is_counted=True):
        call = await at.service.call(begun)
    return await call.kept(lambda: getattr(call, form.tool)(_arguments(form.tool, form.arguments)))


def _arguments(tool: str, given: dict[str, Any]) -> Any:
    wanted = forms.TOOLS[tool][0]
    try:
        return msgspec.convert(given, wanted, strict=False)
    except msgspec.ValidationError as exc:
        hint = f"{tool} takes {', '.join(wanted.__struct_fields__)}"
        raise Refused("arguments_wrong", misfit(exc, given), 422, hint) from exc


@dataclass(frozen=True, slots=True)
class _Call:
    """One request of an agent. Each tool is a method."""

    at: RequestContext
    agent: Agent
    request: AgentRequest
    tickets: str
    is_counted: bool
    outdated: list[str] = field(default_factory=list[str])
    """Intents of earlier requests that this call has found to serve no further query."""

    async def _in_core(self, function: Callable[..., T], *arguments: Any) -> T:
        """Call a function in the thread that votes. A cancelled call ends here, unless it has made its version."""
        calls = self.at.surroundings.runners.calls
        with trio.CancelScope(shield=bool(self.request.version)):
            async with calls.turn(self.agent.subject, is_counted=self.is_counted):
                return await self.at.service.call(partial(function, *arguments))
        raise AssertionError("nothing cancels this scope")

    async def _require_in_force(self) -> None:
        try:
            await self._in_core(self.agent.require_in_force)
        except Refused:
            self.at.surroundings.runners.end(self.request.credential)
            raise

    async def kept(self, tool: Callable[[], Any]) -> ToolAnswer:
        """Do a tool if the agent's credential is in force, before and after. Keep what became of the request."""
        request = self.request
        request.detail = ""
        try:
            await self._require_in_force()
            try:
                answer: ToolAnswer = await tool()
            finally:
                # Also an error may quote data. A version that was recorded in time stands.
                if not request.version:
                    await self._require_in_force()
        except Refused as exc:
            detail = Cell(exc.done.detail) if isinstance(exc, _JobError) and exc.done.detail else None
            request.detail = exc.done.private or exc.message if isinstance(exc, _JobError) else exc.message
            kind = forms.TOOLS[request.tool][1]
            answer = kind(outcome="error", code=exc.code, message=exc.message, hint=exc.hint, detail=detail)
        except trio.Cancelled:
            # A deferred request goes on waiting, for the next call of `wait`.
            if request.outcome != "defer":
                await self._save(ToolAnswer(outcome="error", code="cancelled"))
            raise
        await self._save(answer)
        return replace(answer, request=answer.request or request.id)

    async def _save(self, answer: ToolAnswer) -> None:
        request = self.request
        request.outcome = answer.outcome
        request.code = answer.code or (
            answer.because[0].code if answer.because and answer.outcome == "refuse" else ""
        )
        request.rows = len(answer.rows) or answer.rows_made if isinstance(answer, ResultAnswer) else 0
        request.tickets = request.tickets if request.opens or answer.outcome == "defer" else ""
        await self.at.service.call(partial(requests_of(self.at.core).save, request))

    async def _do(self, job: Job, hint: str = "") -> Done:
        done = await self.at.surroundings.runners.do(self.request.credential, job)
        if done.code:
            raise _JobError(done, hint if done.code == "sql_wrong" else "")
        return done

    def _for_purpose(self, named: str) -> None:
        purposes = self.agent.first.body.purposes
        self.request.purpose = named or (purposes[0] if len(purposes) == 1 else "")

    # Looking

    async def assets(self, wanted: forms.Assets) -> ToolAnswer:
        agent, member = self.agent, self.agent.first.member
        self._for_purpose(wanted.purpose)
        for each in self.at.service.all():
            await step_requests.look_around(each)
        shown: list[forms.AgentTable] = []
        described: list[Described] = []
        after, size, cut = wanted.after and asset_id(agent.core, wanted.after), 0, False
        for name in await self._in_core(catalogue.asset_names, agent):
            if name > after and wanted.containing.lower() in named_here(agent.core, name).lower():
                listed, readable = await self._in_core(self._listed, name)
                size += (
                    len(msgspec.json.encode(listed)) + sum(len(each.columns) for each in listed) * TYPE_BYTES
                )
                if cut := bool(shown and listed) and size > forms.BYTES_USUAL:
                    break
                shown, described = shown + listed, described + readable
        types = await self._types(described)
        return AssetsAnswer(
            tables=[
                telling.with_types(each, types.get(asset_id(agent.core, each.asset), {})) for each in shown
            ],
            cut=cut,
            message="there are more tables: call again with `after`, or choose some with `containing`" * cut,
            may_make=[each.removeprefix(f"{member}/") for each in parted(member, agent.patterns())[1]],
            purposes=list(agent.first.body.purposes),
            rows_max=await self._in_core(agent.rows_max),
            requests_left=await self._in_core(agent.requests_left),
        )

    def _listed(self, asset: str) -> tuple[list[forms.AgentTable], list[Described]]:
        """A table as it is listed, unless it would be refused. Its types are read only if it would be permitted."""
        try:
            table = catalogue.table_of(self.agent, asset)
            said, shown = self._shown([table], None)
        except Refused as exc:
            if exc.code.startswith("purpose_"):
                raise
            return [], []
        outputs = said.outputs if said.outcome in _PERMITTED else []
        described = (table.described(each, self.agent.realm) for each in outputs)
        return [each for each in shown if each.outcome != "refuse"], list(filter(None, described))

    async def _types(self, tables: list[Described]) -> dict[str, dict[str, str]]:
        """The types of columns by asset, if the runner is free and can read them."""
        if tables and not self.at.surroundings.runners.is_busy(self.request.credential):
            with suppress(Refused):
                return (await self._do(Describe(tables))).types
        return {}

    def _shown(self, tables: Sequence[Table], context: ContextForm | None) -> tuple[ExplainAnswer, list[Any]]:
        member = self.agent.first.member
        step = catalogue.extract_step(catalogue.step_of(self.request, tables, context), tables, member)
        said = self._explained(step)
        return said, [
            telling.table_shown(self.agent, each, said, extract_of(member, each.asset)) for each in tables
        ]

    def _defaults(self) -> Defaults:
        return step_requests.defaults_of(self.at.core, self.at.surroundings.config)

    def _explained(self, step: StepForm) -> ExplainAnswer:
        return explain_jointly(self.at.core, step, self._defaults(), self.at.service.reachable())

    async def explain(self, wanted: forms.Explain) -> ToolAnswer:
        self._for_purpose(wanted.purpose)
        parsed, _, tables = await self._parsed(wanted.sql)

        def explained() -> ToolAnswer:
            agent, said, shown = self.agent, list[tuple[ExplainAnswer, list[str]]](), list[Any]()
            if tables:
                answer, shown = self._shown(tables, parsed.context)
                said.append((answer, [extract_of(agent.first.member, each.asset) for each in tables]))
            if wanted.asset:
                asset = catalogue.asset_to_make(agent, wanted.asset)
                step = catalogue.result_step(
                    catalogue.step_of(self.request, tables, parsed.context), asset, None
                )
                said.append((self._explained(step), [asset]))
            outcomes = {"execute", *(telling.outcome_of(each) for each, _ in said)}
            order: tuple[forms.ToolOutcome, ...] = ("refuse", "defer", "restrict", "execute")
            return AssetsAnswer(
                outcome=next(each for each in order if each in outcomes),
                tables=shown,
                because=decisions.distinct(r for each, _ in said for r in telling.because(each)),
                needs=decisions.distinct(r for each in said for r in telling.needs(agent, *each)),
                rows_max=agent.rows_max(),
                requests_left=agent.requests_left(),
            )

        return await self._in_core(explained)

    async def why(self, wanted: forms.Why) -> ToolAnswer:
        if bool(wanted.request) == bool(wanted.asset):
            raise Refused("arguments_wrong", "name either `request` or `asset`", 422)
        if wanted.asset:
            return await self._in_core(telling.why_made, *await self._version(wanted.asset))
        earlier = await self._earlier(wanted.request)
        if not earlier.intents:
            return forms.WhyAnswer(
                message=f"the members were not asked; its outcome was {earlier.code or earlier.outcome}"
            )
        said = await step_requests.wait(self.at.service, bytes.fromhex(earlier.intents[-1]), 0)
        return await self._in_core(self._decided, forms.WhyAnswer(votes=said.votes), said)

    async def lineage(self, wanted: forms.Origins) -> ToolAnswer:
        return await self._in_core(telling.lineage_of, self.agent, *await self._version(wanted.asset))

    async def _version(self, name: str) -> tuple[Any, bytes]:
        core, version = await self._in_core(telling.newest_of, self.agent, name)
        return core, await brought(self.at.service.of(core), version.hex())

    async def _earlier(self, request: str) -> AgentRequest:
        found = await self._in_core(requests_of(self.at.core).get, request)
        if found is None or found.agent != self.agent.subject:
            raise Refused("request_unknown", f"you have made no request {request!r}", 404)
        return found

    def _decided(self, answer: ToolAnswer, said: StepAnswer) -> ToolAnswer:
        """An answer with the outcome and the reasons of a decision."""
        core = self.at.core
        asked = core.coalitions.holder(bytes.fromhex(said.intent), core).holdings.get(
            bytes.fromhex(said.intent), Intent
        )
        assets = [group.asset for group in asked.body.classes] if asked is not None else []
        outcome = telling.outcome_of(said)
        return replace(
            answer,
            outcome=outcome,
            because=telling.because(said),
            needs=telling.needs(self.agent, said, assets),
            hint=_DECLINED
            if said.declined
            else "call `wait` with this request"
            if outcome == "defer"
            else "",
        )

    # Working

    async def query(self, wanted: forms.Query | forms.Make) -> ToolAnswer:
        request, requests = self.request, requests_of(self.at.core)
        self._for_purpose(wanted.purpose)

        def counted() -> None:
            # With the same salt, a statement that is asked for again finds the intent that waits.
            earlier = (each.statement for each in requests.opening(request.agent, OPENINGS_MAX))
            same = next((each for each in earlier if each is not None and each.text == wanted.sql), None)
            request.statement = same or Statement(secrets.token_bytes(SALT_BYTES), wanted.sql)
            request.tickets = self.tickets
            self.agent.count(request)

        await self._in_core(counted)
        return await self._work(wanted, None)

    make = query

    async def wait(self, wanted: forms.Wait) -> ToolAnswer:
        # First this: no agent may cancel the call of another.
        await self._earlier(wanted.request)
        ends = trio.current_time() + wanted.seconds
        async with self.at.surroundings.runners.calls.waiting(wanted.request):
            earlier = await self._earlier(wanted.request)
            if earlier.outcome != "defer" or earlier.statement is None:
                said = f"the request does not wait: its outcome was {earlier.code or earlier.outcome}"
                raise Refused("request_over", said, 409, "if you lack its answer, ask again")
            agent = (await self._in_core(agent_under, self.at.core, earlier.tickets))[0]
            call = _Call(self.at, agent, earlier, earlier.tickets, is_counted=False)
            answer = await call.kept(partial(call._work, _arguments(earlier.tool, earlier.arguments), ends))
            self.request.version = earlier.version
            return answer
        raise Refused(
            "request_over", "a later call waits for this request", 409, "use the answer of that call"
        )

    async def _parsed(self, sql: str) -> tuple[Done, list[tuple[list[str], str]], list[Table]]:
        """A statement with the assets behind its names, and their newest versions."""
        agent = self.agent
        parsed = await self._do(Parse(sql))
        if len(parsed.names) > TABLES_MAX:
            raise Refused("arguments_wrong", f"the statement names more than {TABLES_MAX} tables", 422)

        def named() -> tuple[list[tuple[list[str], str]], StepForm]:
            names = list(catalogue.assets_named(agent, parsed.names))
            assets = {asset for _, asset in names if agent.reads(asset)}
            slots = [
                InputForm(asset, key)
                for asset in assets
                if agent.core.identity.member != member_of(asset)
                for key in catalogue.partitions_of(agent, asset) or [""]
            ]
            most = SLOTS_ASKED_MAX if self.request.tool == "explain" else INPUTS_MAX
            return names, replace(catalogue.step_of(self.request, [], None), inputs=slots[-most:])

        names, probe = await self._in_core(named)
        await step_requests.prepare(self.at.service, probe)
        assets = sorted({asset for _, asset in names})
        tables = [await self._in_core(catalogue.table_of, agent, each) for each in assets]
        self.request.versions = await self._in_core(lambda: {each.asset: each.ids() for each in tables})
        return parsed, names, tables

    async def _work(self, wanted: forms.Query | forms.Make, ends: float | None) -> ToolAnswer:
        """Go on with a query or a make as far as it is permitted. It waits for a deferral until `ends`."""
        asset = (
            await self._in_core(catalogue.asset_to_make, self.agent, wanted.asset)
            if isinstance(wanted, forms.Make)
            else ""
        )
        if asset and not self.at.surroundings.config.agents_results:
            raise Refused(
                "agents_off", "this node keeps no results", 409, "its operator sets `results` under [agents]"
            )
        for _ in range(TRIES_MAX):
            with suppress(_OutdatedError):
                return await self._tried(wanted, asset, ends)
        raise Refused(
            "inputs_changed", "a list or a decision kept changing during the call", hint="ask again"
        )

    async def _tried(self, wanted: forms.Query | forms.Make, asset: str, ends: float | None) -> ToolAnswer:
        """One try of `_work`. It may raise `_OutdatedError`."""
        request = self.request
        parsed, names, tables = await self._parsed(wanted.sql)
        lists = await self._in_core(self._lists, tables, asset)

        async def require_standing(*decided: Permitted, may_have_waited: bool) -> None:
            for each in decided:
                await self._require_standing(each, may_have_waited=may_have_waited)
            if lists != await self._in_core(self._lists, tables, asset):
                raise _OutdatedError

        extract, opened = await self._extract(tables, parsed.context, ends)
        if tables and extract.answer.outcome not in _PERMITTED:
            return await self._in_core(self._decided, ResultAnswer(), extract.answer)
        if ends is not None:
            await require_standing(extract, may_have_waited=True)
        described = await self._in_core(lambda: [each.opened() for each in opened])
        job = Run(
            wanted.sql, extract, described, names, outdated=sorted({*self.outdated} - {extract.answer.intent})
        )
        hint = "policy leaves out columns: `explain` says why" if extract.answer.outcome == "restrict" else ""
        if isinstance(wanted, forms.Query):
            rows = min(wanted.rows, await self._in_core(self.agent.rows_max))
            size = forms.BYTES_MAX if wanted.rows > forms.ROWS_USUAL else forms.BYTES_USUAL
            job = msgspec.structs.replace(job, rows=rows, rows_bytes=size)
        try:
            done = await self._do(job, hint)
        except _JobError as exc:
            # An error of the database may quote data.
            if exc.done.detail:
                await require_standing(extract, may_have_waited=False)
            if exc.code in ("permit_expired", "adverse_held"):
                raise _OutdatedError from exc
            if len(opened) > len(tables) and exc.code not in _OF_STATEMENT:
                # A table that this statement does not name may be at fault.
                self.outdated.append(extract.answer.intent)
                raise _OutdatedError from exc
            raise
        if isinstance(wanted, forms.Query):
            await require_standing(extract, may_have_waited=False)
            return await self._in_core(self._answered, done, tables, "", extract.answer)
        step = catalogue.result_step(catalogue.step_of(request, tables, parsed.context), asset, done.notes)
        said = await self._submitted(step, ends)
        if said.outcome not in _PERMITTED:
            return await self._in_core(self._decided, ResultAnswer(), said)
        await require_standing(extract, Permitted(step, said), may_have_waited=ends is not None)
        done = await self._do(msgspec.structs.replace(job, make=Permitted(step, said)))
        request.version = done.version
        if extract.answer.outcome == "restrict":
            causes, outputs = [*extract.answer.causes, *said.causes], [*extract.answer.outputs, *said.outputs]
            said = replace(said, outcome="restrict", causes=causes, outputs=outputs)
        return await self._in_core(self._answered, done, tables, asset, said)

    def _answered(self, done: Done, tables: list[Table], asset: str, said: StepAnswer) -> ToolAnswer:
        return self._decided(telling.result_of(self.agent, done, tables, asset), said)

    def _lists(self, tables: list[Table], asset: str) -> object:
        """The newest versions of the lists that can apply to the extract of some tables, and to a result."""
        step = catalogue.step_of(self.request, [], None)
        steps = [catalogue.extract_step(step, tables, self.agent.first.member)]
        steps += [catalogue.result_step(step, asset, None)] if asset else []
        return [permits.newest_lists(self.at.core, each, self.agent.realm) for each in steps]

    def _is_current(self, step: StepForm, intent: str) -> bool:
        return permits.is_current(self.at.core, step, self._defaults(), bytes.fromhex(intent))

    async def _require_standing(self, decided: Permitted, *, may_have_waited: bool) -> None:
        """Check that a decision permits the same as before. After a wait, its inputs must also be the newest.

        Raises:
            _OutdatedError: it does not.
        """
        before = decided.answer
        if before.intent and (
            (may_have_waited and not await self._in_core(self._is_current, decided.form, before.intent))
            or (await self._voted(before, None)).outputs != before.outputs
        ):
            raise _OutdatedError

    async def _extract(
        self, tables: list[Table], context: ContextForm | None, ends: float | None
    ) -> tuple[Permitted, list[Table]]:
        """The decision on an extract that has these tables, and all of its tables. An earlier permit may serve."""
        request, member = self.request, self.agent.first.member
        if not tables:
            return Permitted(catalogue.step_of(request, [], context), StepAnswer("", "execute")), []
        for earlier in await self._in_core(self._openings):
            found = await self._in_core(self._reopened, earlier, tables, context)
            if found is not None and found[0].answer.outcome in _PERMITTED:
                said = await self._voted(found[0].answer, None)
                if said.outcome in _PERMITTED:
                    request.intents, request.opens = [said.intent], earlier.id == request.id
                    return Permitted(found[0].form, said), found[1]
            self.outdated.append(earlier.intents[0])
        step = await self._in_core(
            catalogue.extract_step, catalogue.step_of(request, tables, context), tables, member
        )
        request.intents, request.opens = [], True
        return Permitted(step, await self._submitted(step, ends)), tables

    def _openings(self) -> list[AgentRequest]:
        """The earlier requests whose extracts have the tables of this one, the smallest first."""
        request, now = self.request, self.at.core.clock.now()
        found = [
            each
            for each in requests_of(self.at.core).opening(request.agent, OPENINGS_MAX)
            if (each.credential, each.purpose) == (request.credential, request.purpose)
            and each.intents
            and each.intents[0] not in self.outdated
            and not (
                each.outcome == "error"
                and each.code not in _OF_STATEMENT
                and len(each.versions) > len(request.versions)
            )
            and now < each.at + ASK_AGE_S_MAX
        ]
        self.outdated.extend(
            each.intents[0]
            for each in found
            if any(each.versions.get(name, ids) != ids for name, ids in request.versions.items())
        )
        having = (
            each for each in found if all(each.versions.get(k) == v for k, v in request.versions.items())
        )
        return sorted(having, key=lambda each: len(each.versions))

    def _reopened(
        self, earlier: AgentRequest, tables: list[Table], context: ContextForm | None
    ) -> tuple[Permitted, list[Table]] | None:
        """The decision on an earlier request and its tables, if a new request for them would be the same."""
        known, intent = {each.asset: each for each in tables}, earlier.intents[0]
        # A restored node continues no intent from before.
        with suppress(Refused):
            opened = [known.get(name) or catalogue.table_of(self.agent, name) for name in earlier.versions]
            step = catalogue.step_of(earlier, opened, context)
            step = catalogue.extract_step(step, opened, self.agent.first.member)
            if self._is_current(step, intent):
                return Permitted(step, decisions.answer(self.at.core, bytes.fromhex(intent))), opened
        return None

    async def _submitted(self, step: StepForm, ends: float | None) -> StepAnswer:
        def filed() -> StepAnswer:
            core, request = self.at.core, self.request
            said = decisions.submit(core, step, self._defaults())
            request.intents = [*request.intents, *filter(None, [said.intent])]
            requests_of(core).save(request)
            return said

        return await self._voted(await self._in_core(filed), ends)

    async def _voted(self, said: StepAnswer, ends: float | None) -> StepAnswer:
        """The answer when the members have voted. With `ends`, it also waits for what is missing, until that time."""
        if not said.intent:
            return said
        intent, first_ends = bytes.fromhex(said.intent), trio.current_time() + VOTES_S
        while True:
            said = await self._in_core(permits.standing, self.at.core, intent)
            is_voted = said.outcome == "held" or bool(said.needs or said.causes)
            until = max(ends or 0.0, 0.0 if is_voted else first_ends)
            if said.outcome not in ("defer", "held") or trio.current_time() >= until or said.declined:
                return said
            with trio.move_on_after(LOOK_S):
                await self.at.service.changed(intent).wait()
