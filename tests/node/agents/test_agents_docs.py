"""Tests the instructions in `docs/agents.md` with a real node, Dagster, and the TypeScript MCP SDK as client."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from comity.node.client import NodeClient, RoleForbiddenError, read_worker_access
from comity.node.client.agent_schemas import TOOLS
from example_project import read_example_definitions
from in_process_nodes import create_short_temp_dir
from manual_sections import read_section
from organizations import find_free_ports
from quick_terminal import QuickTerminal
from system_tools import require_tool, skip_or_fail_in_ci
from transcripts import DocumentedCommand, iter_page_steps

pytestmark = pytest.mark.slow
ROOT = Path(__file__).parents[3]
PAGE = (ROOT / "docs/agents.md").read_text()
SDK = "@modelcontextprotocol/sdk@1"


def install_sdk() -> Path:
    """A folder in which Node.js finds the SDK. It is kept beside the environments."""
    folder = ROOT / ".venv-mcp-client"
    if not (folder / "installed").exists():
        folder.mkdir(exist_ok=True)
        command = [
            require_tool("npm", "npm"),
            "install",
            "--prefix",
            folder,
            "--ignore-scripts",
            "--no-audit",
            "--no-fund",
            SDK,
        ]
        if subprocess.run(command, check=False, capture_output=True).returncode:
            skip_or_fail_in_ci("npm cannot install the SDK")
        (folder / "installed").touch()
    return folder


def call_as_agent(directory: Path, *calls: tuple[str, dict[str, Any]]) -> Any:
    """Make calls as the page's configuration says, from a folder that has only the agent's two files."""
    (server,) = json.loads((directory / "mcp.json").read_text())["mcpServers"].values()
    agent_dir = directory / "agent"
    agent_dir.mkdir()
    for name in ("agent.pem", "agent.env"):
        shutil.copy(directory / name, agent_dir)
    path = os.pathsep.join((str(Path(sys.executable).parent), os.environ["PATH"]))
    client = shutil.copy(Path(__file__).with_name("client.mjs"), install_sdk())
    command = [require_tool("node", "nodejs"), client, json.dumps(server), json.dumps(calls)]
    return json.loads(
        subprocess.check_output(
            command, cwd=agent_dir, env={"PATH": path, "HOME": str(agent_dir)}, timeout=120
        )
    )


def assert_every_tool_works(directory: Path) -> None:
    arguments, documented_result = re.findall(
        r'^`(\{"sql[^`]*)`.*?```json\n(.*?)```', PAGE, re.MULTILINE | re.DOTALL
    )[0]
    output = call_as_agent(
        directory,
        ("query", json.loads(arguments)),
        ("query", {"sql": "DROP TABLE patients"}),
        ("query", {"rows": "many"}),
        ("assets", {}),
        ("explain", {"sql": "FROM patients", "asset": "drafts/all"}),
        ("make", {"sql": "FROM patients", "asset": "drafts/all"}),
        ("lineage", {"asset": "drafts/all"}),
        ("why", {"request": "FIRST"}),
        ("wait", {"request": "FIRST"}),
        ("query", {"sql": "FROM 'drafts/all'"}),
    )
    assert (
        [tool["name"] for tool in output["tools"]]
        == list(TOOLS)
        == re.findall(r"^\| `(\w+)` \| `", read_section("people-reference.md", "Agents"), re.MULTILINE)[:7]
    )
    contents = [response["structuredContent"] for response in output["answers"]]
    assert json.loads(documented_result).items() <= contents[0].items()
    assert json.loads(output["answers"][0]["content"][0]["text"])["rows"] == contents[0]["rows"]
    assert [
        (content["code"] or content["outcome"], response["isError"])
        for content, response in zip(contents, output["answers"], strict=True)
    ] == [
        ("restrict", False),
        ("not_a_query", True),
        ("arguments_wrong", True),
        ("done", False),
        ("restrict", False),
        ("restrict", False),
        ("done", False),
        ("restrict", False),
        ("request_over", True),
        ("execute", False),
    ]
    assert contents[3]["requests_left"] == 498
    assert [column["type"] for column in contents[3]["tables"][0]["columns"]] == ["VARCHAR", "BIGINT"]
    assert "@example.org" not in json.dumps(output)


def test_agent_guide_works_as_documented() -> None:
    address = f"127.0.0.1:{find_free_ports(1)[0]}"
    with create_short_temp_dir() as directory, closing(QuickTerminal(directory)) as terminal:
        (rule,) = re.findall(r"^```cedar\n(.*?)^```", PAGE, re.MULTILINE | re.DOTALL)
        (settings,) = re.findall(r"^```toml\n(.*?)^```", PAGE, re.MULTILINE | re.DOTALL)
        (directory / "definitions.py").write_text(read_example_definitions())
        terminal.type("export COMITY_HOME=$PWD/node DAGSTER_HOME=$PWD")
        terminal.type("comity init clinic.example --listen 127.0.0.1:0")
        with (directory / "node/node.toml").open("a") as file:
            file.write(
                settings.replace("/path/to/project", str(directory)).replace("127.0.0.1:8411", address)
            )
        assert rule in (directory / "comity/policy.cedar").read_text()
        terminal.type("comity node start")
        terminal.type("dagster asset materialize -f definitions.py --select patients")
        for step in iter_page_steps(PAGE):
            if not isinstance(step, DocumentedCommand):
                (directory / step.name).write_text(step.text)
                continue
            if step.command == "comity agent list":
                assert_every_tool_works(directory)
            step.assert_output_matches(terminal.type(step.command))
        lines = (directory / "agent.env").read_text().splitlines()[1:]
        access = read_worker_access(dict(line.split("=", 1) for line in lines))
        with pytest.raises(RoleForbiddenError):
            NodeClient.from_worker_access(access).get_governed_assets()
