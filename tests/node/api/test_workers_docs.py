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


def read_env_file(text: str) -> dict[str, str]:
    """The variables in a file, by the rules of `docker run --env-file` and of `kubectl create secret --from-env-file`.

    Both take everything after the first `=` as it is, and leave out lines that begin with `#`.
    """
    lines = [line for line in text.splitlines() if line and not line.startswith("#")]
    assert all(re.fullmatch(r"[A-Z_]+=[!-~]+", line) for line in lines)
    return dict(line.split("=", 1) for line in lines)


@pytest.mark.slow
async def test_documented_worker_commands_work(temp_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(temp_dir)
    # The policy of this node covers `released`.
    page = PAGE.replace("partner_export", "released")
    typed = [step.command for step in iter_page_steps(page) if isinstance(step, DocumentedCommand)]
    async with run_worker_host(temp_dir) as served:
        for command in typed[:-1]:
            await run_cli(served.node, *shlex.split(command)[1:])
        file = temp_dir / "worker.env"
        assert file.stat().st_mode & 0o777 == 0o600
        access = read_worker_access(read_env_file(file.read_text()))
        assert access is not None
        for name, value in read_env_file(file.read_text()).items():
            monkeypatch.setenv(name, value)
        result = await trio.to_thread.run_sync(lambda: run_comity("worker", "check", "--json"))
        assert result.json == {"node": access.node, "member": NORTH}
        client = NodeClient.from_worker_access(access)
        response = await trio.to_thread.run_sync(lambda: client.submit_step(build_step_request("released")))
        assert response.intent
        assert typed[-1] == "comity worker revoke etl-1"
        await run_cli(served.node, *shlex.split(typed[-1])[1:])
        with pytest.raises(InvalidTokenError):
            await trio.to_thread.run_sync(client.list_partner_assets)
        result = await trio.to_thread.run_sync(lambda: run_comity("worker", "check", status=2))
        assert "The worker token is missing, invalid, or revoked" in result.errors


def test_documented_worker_settings_are_valid() -> None:
    match = re.search(r"^```toml\n(.*?)^```", PAGE, re.MULTILINE | re.DOTALL)
    assert match is not None
    workers = tomllib.loads(match[1])["workers"]
    config = Config(
        member=NORTH,
        node=f"spiffe://{NORTH}/node/n1",
        workers_listen=workers["listen"],
        workers_names=tuple(workers["names"]),
    )
    assert config.workers_names == ("node.clinic.example",)
