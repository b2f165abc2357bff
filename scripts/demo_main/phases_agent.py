"""The agent works through `comity mcp`. Its operator narrows it, suspends it during its work, and resumes it."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

from comity.node.client.agent_client import AgentClient
from demo_main.commands import program
from demo_main.mcp_session import Session
from demo_main.nodes import MEET_S, until
from demo_main.stage import Stage

DEATHS: Final = "SELECT sum(patients) AS patients, sum(deaths) AS deaths FROM drafts.events_by_ecog"
MEDIANS: Final = """SELECT "of", min(time) AS days FROM survival
WHERE statistic = 'survival' AND value <= 0.5 GROUP BY ALL ORDER BY ALL"""
SLOW: Final = "SELECT avg(value * random()) AS mean FROM survival, range(3000000)"
"""A statement that runs for some seconds: several times as long as a suspension takes."""


def query(stage: Stage) -> None:
    """The agent's own user runs `comity mcp`, with the agent's key and a token for the workers' port."""
    cast, story = stage.cast, stage.story
    agent, institute = cast.agent, cast.institute
    with story.phase(
        "mcp",
        "The agent works through `comity mcp`. Its operator narrows its access, suspends it, and resumes it",
    ):
        variables = institute.place / "agent.env"
        stage.comity(
            institute,
            *("worker", "issue", "trend-finder", "--agent", "--days", "1"),
            *("--out", variables, "--home", institute.home),
        )
        agent.account.file(agent.key.with_suffix(".env"), variables.read_bytes())
        server = stage.supervisor.start(
            "comity mcp",
            [program("comity"), "mcp", "--key", str(agent.key)],
            agent.account,
            {"LANG": "C.UTF-8", "HOME": str(agent.place)},
            agent.place,
            agent.place / "mcp.log",
            speaks=True,
        )
        session = Session(server)
        for part in (_work, _narrow, _suspend, _resume):
            part(stage, session)
        stage.supervisor.end([server])


def _as_operator(stage: Stage, *words: str) -> Any:
    """Run `comity agent` for the agent, signed with the operator's own key."""
    operator = stage.cast.operator
    signed = ("--key", operator.key, "--home", operator.organization.home)
    return stage.commands.comity(
        operator.account, operator.place, "agent", *words, stage.cast.agent.path, *signed
    )


def _work(stage: Stage, session: Session) -> None:
    tables = [table["asset"] for table in session.call("assets")["tables"]]
    counted = session.call("query", sql=DEATHS)
    draft = session.call("make", sql=MEDIANS, asset="drafts/medians")
    stage.story.say(
        f"The `assets` tool lists {' and '.join(tables)}. The agent counts patients and deaths ->"
        f" {_outcome(counted)}: {' and '.join(str(n) for row in counted['rows'] for n in row)}. It then"
        f" creates drafts/medians from survival -> {_outcome(draft)}: {draft['rows_made']} rows."
    )
    stage.story.claim(
        "agent_queried",
        {
            "only delegated tables are listed": tables == ["drafts/events_by_ecog", "survival"],
            "the query returned one row": counted["outcome"] == "execute" and len(counted["rows"]) == 1,
            "the agent created a draft": (draft["outcome"], draft["rows_made"]) == ("execute", 2),
        },
        records={"draft": draft["version"]},
    )


def _narrow(stage: Stage, session: Session) -> None:
    done = _as_operator(stage, "narrow", "--read", "survival")
    again = session.call("query", sql=DEATHS)
    stage.story.say(
        f"The operator narrows the agent's read access to `survival`. The same query -> {_outcome(again)}"
    )
    stage.story.claim(
        "agent_narrowed",
        {"the query returned no rows": (again["code"], again["rows"]) == ("table_unknown", [])},
        records={"credential": done["credentials"][0]["credential"]},
    )


def _suspend(stage: Stage, session: Session) -> None:
    cast = stage.cast
    client = AgentClient(stage.node(cast.institute).client())

    def is_permitted() -> bool:
        (call,) = client.get_agent(cast.agent.path, limit=1)["calls"]
        # The first intent asks for the extract, and the second for the draft.
        return call["arguments"].get("sql") == SLOW and any(
            stage.intent(i)["permit"] for i in call["intents"][1:]
        )

    with ThreadPoolExecutor(1) as pool:
        making = pool.submit(session.call, "make", sql=SLOW, asset="drafts/simulation")
        until(is_permitted, MEET_S, "the permit for drafts/simulation")
        (suspension,) = _as_operator(stage, "suspend")["suspensions"]
        was_running = not making.done()
    answer, members = making.result(), sorted(suspension["acknowledged"])
    files = list((cast.institute.place / "drafts").rglob("simulation*"))
    stage.story.say(
        "The agent has a permit for drafts/simulation, and its SQL statement is running. The operator"
        " suspends the agent, and these members acknowledge the suspension:"
        f" {', '.join(cast.titles[member] for member in members)}. The statement stops ->"
        f" {_outcome(answer)}. Its result is {'kept' if files or answer['version'] else 'discarded'}."
    )
    stage.story.claim(
        "agent_suspended",
        {
            "the statement was running at the time": was_running,
            "all members acknowledged the suspension": members == sorted(cast.titles),
            "the agent was notified": answer["code"] == "agent_suspended",
            "the result was discarded": not answer["version"] and not files,
        },
        records={"suspension": suspension["record"]},
    )


def _resume(stage: Stage, session: Session) -> None:
    agent, institute = stage.cast.agent, stage.cast.institute
    (issued,) = _as_operator(stage, "resume")["credentials"]
    # The agent signs the tickets for its later runs in Dagster under the new credential.
    stage.credentials[agent.path], file = issued["credential"], institute.place / "resumed.credential"
    stage.comity(institute, "record", "show", issued["credential"], "--out", file, "--home", institute.home)
    agent.account.file(agent.place / "agent.credential", file.read_bytes())
    answer = session.call("query", sql=MEDIANS)
    days = ", ".join(f"{of['cell']}: {days:g} days" for of, days in answer["rows"])
    stage.story.say(
        f"The operator resumes the agent. A query for median survival -> {_outcome(answer)}: {days}"
    )
    shown = stage.comity(institute, "agent", "show", agent.path, "--home", institute.home)
    calls = [f"{call['tool']} {_outcome(call)}" for call in reversed(shown["calls"])]
    stage.story.say(f"`comity agent show` lists the agent's calls: {', '.join(calls)}")
    worked = ["assets done", "query execute", "make execute"]
    stage.story.claim(
        "agent_resumed",
        {
            "the agent can query again": answer["outcome"] == "execute" and bool(days),
            "the agent's access is still narrowed": issued["reads"] == [f"{institute.member}/survival"],
            "all calls are listed": calls
            == [*worked, "query table_unknown", "make agent_suspended", "query execute"],
        },
        records={"credential": issued["credential"]},
    )


def _outcome(answer: Any) -> str:
    return str(answer["code"] or answer["outcome"])
