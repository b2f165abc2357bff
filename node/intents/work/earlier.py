"""Says for each output of a permitted step what was done to the values of its inputs, and whether they fit together.

Spec: docs/spec/execution.md section 12.2.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace

from comity.attestation.judgement.following import listing
from comity.node.client.earlier_values import Earlier, Replaced, keys_compared, list_term
from comity.node.client.forms import StepAnswer
from comity.node.client.problems import Refused
from comity.node.core.core import Core
from comity.node.facts.assets import ADOPTION, asset_id, governance_in, named_here
from comity.node.facts.unnamed_runs import realm_under
from comity.node.intents.work.replacements import (
    Held,
    Input,
    Tracer,
    by_input,
    by_name,
    columns_in,
    lists_applied,
    made_from,
    obligations_of,
    outputs_of,
    read_for,
    real_columns,
    replacements,
)
from comity.protocol.column_classes import column_key
from comity.protocol.execution import Actuation, Intent
from comity.protocol.extracts import ORCHESTRATOR, source_of
from comity.protocol.governance import Credential
from comity.protocol.identifiers import PRODUCTION
from comity.protocol.outcome import Obligation
from comity.protocol.spelling import column_spelled
from comity.protocol.value_obligations import (
    CONDITIONS,
    FIXED,
    LISTS,
    PSEUDONYM,
    SHARED,
    VALUE_OBLIGATIONS,
    WITHOUT_FLAGGED,
    columns_of,
)
from comity.protocol.verified import VerifiedRecord
from comity.protocol.ways import APART


def realm_of_keys(core: Core, asked: VerifiedRecord[Intent]) -> str:
    """The realm whose keys a step gets. Work in a less harmful way has those of its credential."""
    credential = core.holdings.get(asked.body.credential, Credential) if asked.header.realm in APART else None
    return realm_under(credential.body) if credential is not None else asked.header.realm


class StepValues:
    """The values in the inputs of one step.

    Args:
        core: holds the intent `asked`.
        key_of: the id of the step's key of a kind, in hex; empty if the node has none.
    """

    def __init__(
        self, core: Core, asked: VerifiedRecord[Intent], answer: StepAnswer, key_of: Callable[[str], str]
    ) -> None:
        self._core, self._asked, self._key_of = core, asked, key_of
        self._terms = {
            each.asset: [Obligation(term.code, term.parameters) for term in each.obligations]
            for each in answer.outputs
        }
        self._outputs, self._tracer = outputs_of(core, asked.id), Tracer(core)
        self._step = Replaced(
            FIXED, "", "", core.identity.member, asked.body.purpose, realm_of_keys(core, asked)
        )
        self._inputs: dict[str, list[Input]] = {}
        self._is_agents = asked.body.run.orchestrator == ORCHESTRATOR

    def earlier(self) -> tuple[dict[str, Earlier], list[str]]:
        """The replacements in the inputs of each output, and warnings.

        Raises:
            Refused: `pseudonyms_differ`; `table_unusable`: an agent must not read a table.
        """
        found: dict[str, Earlier] = {}
        warnings: dict[str, None] = {}
        run = self._asked.body.run
        for asset in self._terms if self._may_matter() else ():
            if source_of(asset):
                found[asset] = self._of_extract(asset)
            # The runner sees the values of an agent's tables. An adoption reads the versions that it replaces.
            elif not self._is_agents and (run.orchestrator, run.step) != ADOPTION:
                seen, real = self._seen(asset, self._inputs_of(asset)), real_columns(self._inputs_of(asset))
                refusal, warning = keys_compared(seen, is_step=True)
                if refusal:
                    raise Refused("pseudonyms_differ", refusal, 409)
                warnings[warning] = None
                # The record could not say whether such a column has pseudonyms of pseudonyms.
                found[asset] = Earlier(
                    [replace(e, column="") if e.cure and e.column in real else e for e in seen]
                )
        return {name: each for name, each in found.items() if each != Earlier()}, list(filter(None, warnings))

    def of_list(self, core: Core, made: VerifiedRecord[Actuation]) -> list[Replaced]:
        """The pseudonyms that a list may have."""
        return self._seen("", self._tracer.inputs([(core, made)], ()))

    def _may_matter(self) -> bool:
        """Whether the lineage has to be read. Most projects replace no values."""
        terms = (term for some in self._terms.values() for term in some)
        read = (made for each in self._outputs.values() for _, made in each.read.values())
        return (
            self._is_agents
            or any(term.code in VALUE_OBLIGATIONS for term in terms)
            or any(made.body.pseudonym_keys for made in read)
            or any(PSEUDONYM in each.policy.rules for core in self._core.coalitions for each in core.policies)
        )

    def _inputs_of(self, asset: str) -> list[Input]:
        if asset not in self._inputs:
            wanted, terms = self._outputs[asset], self._terms.get(asset, ())
            self._inputs[asset] = self._tracer.inputs(wanted.read.values(), terms)
            self._inputs[asset] += [self._planned(each) for each in sorted(wanted.parents)]
        return self._inputs[asset]

    def _planned(self, asset: str) -> Input:
        """An output that the step makes first."""
        name, columns = named_here(self._core, asset), self._outputs[asset].columns
        names = columns or {column for table in self._inputs_of(asset) for column in table.columns}
        terms = list(by_name(self._terms.get(asset, ()), sorted(names)))
        new = replacements(
            terms,
            replace(self._step, asset=name),
            lambda kind: (self._key_of(kind),),
            lists_applied(self._core, terms, list(self._outputs[asset].read.values())),
        )
        return Input(name, columns, made_from(self._inputs_of(asset), columns or None, new))

    def _read_lists(self, asset: str) -> dict[str, str]:
        """The lists of an output: each with its generation, and without."""
        if asset not in self._terms:
            return {}
        terms = (
            Obligation(term.code, {"list": term.parameters.get("list", ""), "column": ""})
            for term in self._terms[asset]
        )
        read = lists_applied(self._core, terms, list(self._outputs[asset].read.values()))
        return {name: name.rpartition(" ")[0] for name, _ in read}

    def _seen(self, asset: str, inputs: Iterable[Input]) -> list[Replaced]:
        """Replacements, with what they mean for an output of this step."""
        lists = self._read_lists(asset)
        found = (
            replace(each, lists=tuple(lists[name] for name in each.lists if name in lists))
            for each in by_input(inputs)
        )
        return sorted({self._judged(each, is_extract=bool(source_of(asset))) for each in found})

    def _judged(self, one: Replaced, *, is_extract: bool) -> Replaced:
        step = self._step
        if one.code != PSEUDONYM:
            return one
        is_own, has_key = one.writer == step.writer, self._key_of(one.kind) in one.keys
        is_alike = (one.purpose, one.realm) == (step.purpose, step.realm) and not one.over
        purpose = f" for the purpose {step.purpose}" * (one.purpose != step.purpose)
        realm = f" in {step.realm}" * (step.realm not in (one.realm, PRODUCTION))
        key = " under the same shared key" * (one.kind == SHARED and not is_own and is_alike)
        cure = (
            f"{'' if is_own else f'have {one.writer} '}materialize {one.remade()} again{purpose}{realm}{key}"
        )
        # A partner's version for the same purpose has met the rule, although this node lacks the key.
        is_partners = is_extract and is_alike and not is_own
        return replace(
            one,
            stays=has_key or is_partners,
            cure="" if has_key and not one.over else cure,
            is_own=is_own,
            is_stale=is_own and is_alike and not has_key,
        )

    # Extracts

    def _of_extract(self, asset: str) -> Earlier:
        source = source_of(asset)
        versions = [each for (name, _), each in self._outputs[asset].read.items() if name == source]
        inputs, name = self._tracer.inputs(versions, ()), named_here(self._core, source)
        table, read = made_from(inputs, None, ()), self._outputs[asset].read.values()
        if probed := table.probed or self._tracer.chosen_list(read, self._terms[asset], table):
            raise Refused(
                "table_unusable",
                f"{name} cannot be queried: an agent has chosen values of {probed}, and these got pseudonyms or were"
                " looked up in a list. The table could show who is behind a pseudonym, or who is in the list",
                409,
                "query its upstream tables",
            )
        met: dict[str, list[str]] = {}
        for condition, column in sorted(self._met(asset, versions)):
            met.setdefault(condition, []).append(column)
        return Earlier(self._seen(asset, inputs), met, table.by_agent)

    def _met(self, asset: str, versions: Sequence[Held]) -> Iterator[tuple[str, str]]:
        """The conditions of an extract that all versions of its table have met, and that cannot be applied again.

        Raises:
            Refused: `table_unusable`: a list cannot be applied again, and a version has met an earlier one.
        """
        newest = {short: whole for whole, short in self._read_lists(asset).items()}
        for term in (each for each in self._terms[asset] if each.code in CONDITIONS):
            is_list = term.code in LISTS
            short = list_term(term.code, term.parameters.get("list")) if is_list else term.code
            by_class = [f"class={term.parameters['class']}"] if "class" in term.parameters else []
            for column in by_class or [name.casefold() for name in columns_of(term.parameters)]:
                states = [self._state(*each, short, column) for each in versions]
                if all(newest.get(short, short) in applied and not is_there for applied, is_there in states):
                    yield short, column
                elif is_list and any(a and newest.get(short) not in a and not there for a, there in states):
                    name = named_here(self._core, source_of(asset))
                    listed = named_here(self._core, asset_id(self._core, str(term.parameters.get("list"))))
                    said = (
                        f"{name} cannot be queried: it was made with an earlier version of the list {listed}, and the"
                        f" newest cannot be applied to it any more: materialize {name} again"
                    )
                    raise Refused("table_unusable", said, 409)

    def _state(
        self, core: Core, made: VerifiedRecord[Actuation], short: str, column: str
    ) -> tuple[set[str], bool]:
        """The forms in which a version has met a condition, and whether its column can be tested again."""
        trace, terms = self._tracer.trace(core, made), obligations_of(core, made)
        if applied := {each for each in trace.lists if each.rpartition(" ")[0] == short}:
            return applied, False
        pairs = lists_applied(core, terms, read_for(core, made)[0])
        flags = (
            name for term in terms if term.code == WITHOUT_FLAGGED for name in columns_of(term.parameters)
        )
        pairs |= {(f"{WITHOUT_FLAGGED} ", name.casefold()) for name in flags}
        classed = listing(governance_in(core), made.body.asset)
        keys = {key for label, some in classed.items() if f"class={label[0]}" == column for key in some}
        applied = {
            whole.strip()
            for whole, name in pairs
            if whole.rpartition(" ")[0] == short
            and (name == column or column_key(column_spelled(name)) in keys)
        }
        real = columns_in(made.body.content.columns) - {each.column for each in trace.replaced}
        return applied, column in real
