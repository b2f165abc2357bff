"""The demo phase in which an agent uses `comity mcp`, and its operator restricts, suspends, and resumes it."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

from comity.node.client.agent_client import AgentClient
from demo_main.commands import get_program_path
from demo_main.mcp_session import McpSession
from demo_main.nodes import CONNECT_TIMEOUT_S, poll_until
from demo_main.stage import DemoState

DEATHS_SQL: Final = "SELECT sum(patients) AS patients, sum(deaths) AS deaths FROM drafts.events_by_ecog"
MEDIANS_SQL: Final = """SELECT "of", min(time) AS days FROM survival
WHERE statistic = 'survival' AND value <= 0.5 GROUP BY ALL ORDER BY ALL"""
SLOW_SQL: Final = "SELECT avg(value * random()) AS mean FROM survival, range(3000000)"
"""A statement that runs for a few seconds, which is several times as long as it takes to suspend the agent."""


def run_agent_session(stage: DemoState) -> None:
    """Run `comity mcp` as the agent's OS user, with its key and a worker token, and demonstrate its use."""
    cast = stage.cast
    story = stage.story
    agent = cast.agent
    institute = cast.institute
    with story.track_phase(
        "mcp",
        "The agent works through `comity mcp`. Its operator narrows its access, suspends it, and resumes it",
    ):
        variables = institute.place / "agent.env"
        stage.run_comity(
            institute,
            *("worker", "issue", "trend-finder", "--agent", "--days", "1"),
            *("--out", variables, "--home", institute.home),
        )
        agent.account.write_file(agent.key.with_suffix(".env"), variables.read_bytes())
        server = stage.supervisor.start(
            "comity mcp",
            [get_program_path("comity"), "mcp", "--key", str(agent.key)],
            agent.account,
            {"LANG": "C.UTF-8", "HOME": str(agent.place)},
            agent.place,
            agent.place / "mcp.log",
            speaks=True,
        )
        session = McpSession(server)
        for scene in (_query_and_create_draft, _narrow_agent_access, _suspend_agent, _resume_agent):
            scene(stage, session)
        stage.supervisor.stop([server])


def _run_as_operator(stage: DemoState, *words: str) -> Any:
    """Run a `comity agent` subcommand on the demo's agent, signed with the operator's own key."""
    operator = stage.cast.operator
    signing_options = ("--key", operator.key, "--home", operator.organization.home)
    return stage.commands.run_comity(
        operator.account, operator.place, "agent", *words, stage.cast.agent.path, *signing_options
    )


def _query_and_create_draft(stage: DemoState, session: McpSession) -> None:
    tables = [table["asset"] for table in session.call_tool("assets")["tables"]]
    count_result = session.call_tool("query", sql=DEATHS_SQL)
    draft = session.call_tool("make", sql=MEDIANS_SQL, asset="drafts/medians")
    stage.story.print_message(
        f"The `assets` tool lists {' and '.join(tables)}. The agent counts patients and deaths ->"
        f" {_format_outcome(count_result)}:"
        f" {' and '.join(str(n) for row in count_result['rows'] for n in row)}. It then"
        f" creates drafts/medians from survival -> {_format_outcome(draft)}: {draft['rows_made']} rows."
    )
    stage.story.record_check(
        "agent_queried",
        {
            "only delegated tables are listed": tables == ["drafts/events_by_ecog", "survival"],
            "the query returned one row": count_result["outcome"] == "execute"
            and len(count_result["rows"]) == 1,
            "the agent created a draft": (draft["outcome"], draft["rows_made"]) == ("execute", 2),
        },
        records={"draft": draft["version"]},
    )


def _narrow_agent_access(stage: DemoState, session: McpSession) -> None:
    response = _run_as_operator(stage, "narrow", "--read", "survival")
    result = session.call_tool("query", sql=DEATHS_SQL)
    stage.story.print_message(
        f"The operator narrows the agent's read access to `survival`. The same query -> {_format_outcome(result)}"
    )
    stage.story.record_check(
        "agent_narrowed",
        {"the query returned no rows": (result["code"], result["rows"]) == ("table_unknown", [])},
        records={"credential": response["credentials"][0]["credential"]},
    )


def _suspend_agent(stage: DemoState, session: McpSession) -> None:
    cast = stage.cast
    client = AgentClient(stage.get_node(cast.institute).create_client())

    def is_permitted() -> bool:
        (call,) = client.get_agent(cast.agent.path, limit=1)["calls"]
        # The call's first intent is for the extract, and its second is for the draft.
        return call["arguments"].get("sql") == SLOW_SQL and any(
            stage.fetch_intent(i)["permit"] for i in call["intents"][1:]
        )

    with ThreadPoolExecutor(1) as pool:
        pending_call = pool.submit(session.call_tool, "make", sql=SLOW_SQL, asset="drafts/simulation")
        poll_until(is_permitted, CONNECT_TIMEOUT_S, "the permit for drafts/simulation")
        # The suspension ends the call, possibly before the command has collected the acknowledgments.
        was_running = not pending_call.done()
        (suspension,) = _run_as_operator(stage, "suspend")["suspensions"]
    result = pending_call.result()
    members = sorted(suspension["acknowledged"])
    files = list((cast.institute.place / "drafts").rglob("simulation*"))
    stage.story.print_message(
        "The agent has a permit for drafts/simulation, and its SQL statement is running. The operator"
        " suspends the agent, and these members acknowledge the suspension:"
        f" {', '.join(cast.titles[member] for member in members)}. The call fails ->"
        f" {_format_outcome(result)}. Its result is {'kept' if files or result['version'] else 'discarded'}."
    )
    stage.story.record_check(
        "agent_suspended",
        {
            "the statement was running at the time": was_running,
            "all members acknowledged the suspension": members == sorted(cast.titles),
            "the agent was notified": result["code"] == "agent_suspended",
            "the result was discarded": not result["version"] and not files,
        },
        records={"suspension": suspension["record"]},
    )


def _resume_agent(stage: DemoState, session: McpSession) -> None:
    agent = stage.cast.agent
    institute = stage.cast.institute
    (issued,) = _run_as_operator(stage, "resume")["credentials"]
    # The agent needs the new credential to sign the tickets for its later Dagster runs.
    stage.credentials[agent.path], file = issued["credential"], institute.place / "resumed.credential"
    stage.run_comity(
        institute, "record", "show", issued["credential"], "--out", file, "--home", institute.home
    )
    agent.account.write_file(agent.place / "agent.credential", file.read_bytes())
    result = session.call_tool("query", sql=MEDIANS_SQL)
    days = ", ".join(f"{of['cell']}: {days:g} days" for of, days in result["rows"])
    stage.story.print_message(
        f"The operator resumes the agent. A query for median survival -> {_format_outcome(result)}: {days}"
    )
    agent_details = stage.run_comity(institute, "agent", "show", agent.path, "--home", institute.home)
    calls = [f"{call['tool']} {_format_outcome(call)}" for call in reversed(agent_details["calls"])]
    stage.story.print_message(f"`comity agent show` lists the agent's calls: {', '.join(calls)}")
    first_calls = ["assets done", "query execute", "make execute"]
    stage.story.record_check(
        "agent_resumed",
        {
            "the agent can query again": result["outcome"] == "execute" and bool(days),
            "the agent's access is still narrowed": issued["reads"] == [f"{institute.member}/survival"],
            "all calls are listed": calls
            == [*first_calls, "query table_unknown", "make agent_suspended", "query execute"],
        },
        records={"credential": issued["credential"]},
    )


def _format_outcome(answer: Any) -> str:
    return str(answer["code"] or answer["outcome"])
