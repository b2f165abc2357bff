"""Tests the worker instructions in `docs/operate.md` by running the documented commands.

The resulting file must work as an environment file for both a container and a Kubernetes secret.
"""

from __future__ import annotations

import re
import shlex
import tomllib
from pathlib import Path

import pytest
import trio

from api_calls import build_step_request
from audit_scenario import run_cli
from comity.node.client import InvalidTokenError, NodeClient, read_worker_access
from comity.node.node_dir.config import Config
from command_line import run_comity
from memory_coalition import NORTH
from system_tools import ROOT
from transcripts import DocumentedCommand, iter_page_steps
from worker_host import run_worker_host

PAGE = (ROOT / "docs/operate.md").read_text().partition("## Connect workers")[2].partition("\n## ")[0]


def variables_in(text: str) -> dict[str, str]:
    """The variables in a file, by the rules of `docker run --env-file` and of `kubectl create secret --from-env-file`.

    Both take everything after the first `=` as it is, and leave out lines that begin with `#`.
    """
    lines = [line for line in text.splitlines() if line and not line.startswith("#")]
    assert all(re.fullmatch(r"[A-Z_]+=[!-~]+", line) for line in lines)
    return dict(line.split("=", 1) for line in lines)


@pytest.mark.slow
async def test_documented_worker_commands_work(place: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(place)
    # The policy of this node covers `released`.
    page = PAGE.replace("partner_export", "released")
    typed = [each.command for each in iter_page_steps(page) if isinstance(each, DocumentedCommand)]
    async with run_worker_host(place) as served:
        for command in typed[:-1]:
            await run_cli(served.house, *shlex.split(command)[1:])
        file = place / "worker.env"
        assert file.stat().st_mode & 0o777 == 0o600
        access = read_worker_access(variables_in(file.read_text()))
        assert access is not None
        for name, value in variables_in(file.read_text()).items():
            monkeypatch.setenv(name, value)
        said = await trio.to_thread.run_sync(lambda: run_comity("worker", "check", "--json"))
        assert said.json == {"node": access.node, "member": NORTH}
        client = NodeClient.from_worker_access(access)
        answer = await trio.to_thread.run_sync(lambda: client.submit_step(build_step_request("released")))
        assert answer.intent
        assert typed[-1] == "comity worker revoke etl-1"
        await run_cli(served.house, *shlex.split(typed[-1])[1:])
        with pytest.raises(InvalidTokenError):
            await trio.to_thread.run_sync(client.list_partner_assets)
        said = await trio.to_thread.run_sync(lambda: run_comity("worker", "check", status=2))
        assert "The worker token is missing, invalid, or revoked" in said.errors


def test_documented_worker_settings_are_valid() -> None:
    found = re.search(r"^```toml\n(.*?)^```", PAGE, re.MULTILINE | re.DOTALL)
    assert found is not None
    workers = tomllib.loads(found[1])["workers"]
    config = Config(
        member=NORTH,
        node=f"spiffe://{NORTH}/node/n1",
        workers_listen=workers["listen"],
        workers_names=tuple(workers["names"]),
    )
    assert config.workers_names == ("node.clinic.example",)
