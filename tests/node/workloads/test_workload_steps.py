"""The manual's example of a private issuer, and the errors that steps report when their token isn't accepted."""

import shlex
from pathlib import Path

import dagster as dg
import pandas as pd
import pytest

import comity
import study_coalitions
from agents import update_node_config
from comity.dagster_bridge import NodeUnavailable, StepRefused, govern
from comity.node.coalition.policy_templates import TAXONOMY_TEMPLATE
from comity.steps.node_access.retrying_client import RetryingClient
from command_line import run_comity
from kubernetes_organizations import read_blocks
from ports import find_free_ports
from released_pipeline import override_environment
from study_coalitions import NORTH, build_policy_toml, run_study_harness
from trusted_workload import RUNS, TrustedWorkload
from workload_issuer import run_workload_issuer

pytestmark = pytest.mark.slow

INTENT = 'step = "visits"\n[outputs.visits]\nasset = "visits"\nfile = "visits.csv"\nformat = "csv"\n'


@pytest.fixture
def north(monkeypatch, tmp_path):
    monkeypatch.setattr(study_coalitions, "TAXONOMY", TAXONOMY_TEMPLATE)
    monkeypatch.setenv("COMITY_OUTAGE_WAIT_S", "0")
    monkeypatch.chdir(tmp_path)
    Path("pipeline.py").touch()
    with run_study_harness() as harness:
        north = harness.member(NORTH)
        update_node_config(north, workers_listen=f"127.0.0.1:{find_free_ports(1)[0]}")
        harness.create_coalition("home", [north], build_policy_toml({"*/**": "internal"}))
        yield north


def run_python_step():
    with comity.step(outputs=["visits"], store="data", code_root=Path.cwd()) as step:
        step.write("visits", pd.DataFrame({"days": [1]}))


@pytest.mark.parametrize(("code", "is_outage"), [("token_wrong", False), ("workload_unverified", True)])
def test_step_is_retryable_after_an_issuer_outage_but_not_a_rejected_token(north, code, is_outage):
    @dg.asset
    def visits() -> None:
        pytest.fail("The step started.")

    Path("visits.toml").write_text(INTENT)
    with run_workload_issuer() as issuer:
        workload = TrustedWorkload(north.home, issuer, "--class", "production")
        issuer.is_down = is_outage
        if not is_outage:
            workload.get_token_file().write_text(issuer.issue(RUNS, "another-audience"))
        with workload.act_as():
            with pytest.raises(comity.NodeUnavailable if is_outage else comity.StepRefused) as raised:
                run_python_step()
            assert (raised.value.codes, raised.value.retryable) == ([code], is_outage)

            definitions = govern(dg.Definitions([visits]), code_root=Path.cwd(), wait_max_s=0)
            with pytest.raises(NodeUnavailable if is_outage else StepRefused) as raised:
                definitions.resolve_implicit_global_asset_job_def().execute_in_process()
            assert raised.value.metadata["comity/causes"].value == [{"code": code}]
            assert raised.value.retryable == raised.value.allow_retries == is_outage
            assert raised.value.metadata["comity/outcome"].value == ("unavailable" if is_outage else "refuse")

            command = ("exec", "--intent", "visits.toml", "--json", "--", "true")
            error = run_comity(*command, status=3 if is_outage else 2).json["error"]
            assert error["code"] == code


def test_step_waits_for_the_platform_to_renew_an_expired_token(north, monkeypatch):
    with run_workload_issuer() as issuer:
        lifetime_s = issuer.lifetime_s
        issuer.lifetime_s = -1
        workload = TrustedWorkload(north.home, issuer, "--class", "production")
        issuer.lifetime_s = lifetime_s
        with workload.act_as():
            with pytest.raises(comity.NodeUnavailable) as raised:
                run_python_step()
            assert (raised.value.codes, raised.value.retryable) == (["workload_unverified"], True)

            monkeypatch.setenv("COMITY_OUTAGE_WAIT_S", "60")
            token_environment = {"COMITY_TOKEN": workload.get_token_file().read_text()}
            with override_environment(token_environment), pytest.raises(comity.StepRefused):
                run_python_step()

            monkeypatch.setattr(RetryingClient, "warn", lambda *_: workload.rotate_tokens())
            run_python_step()
    assert north.get_latest_version("visits")["generation"] == 1


def test_manual_trusts_an_issuer_with_a_private_ca(north, tmp_path):
    trust, check = read_blocks("Trust another issuer", "sh", "node-reference.md")
    _, *arguments = shlex.split(trust.replace("\\\n", "").partition(">")[0])
    options = dict(zip(arguments[3::2], arguments[4::2], strict=True))
    with run_workload_issuer(tls_directory=tmp_path) as issuer:
        options["--issuer"] = issuer.url
        del options["--ca-file"]
        command = (*arguments[:3], *(f"{name}={value}" for name, value in options.items()))
        assert "doesn't trust the TLS certificate" in north.comity(*command)["warnings"][0]
        trust_result = north.comity(*command, "--ca-file", issuer.ca_file)
        assert trust_result["warnings"] == []

        Path("token").write_text(issuer.issue(options["--subject"], options["--audience"]))
        with override_environment(trust_result["variables"] | {"COMITY_TOKEN": f"file:{tmp_path}/token"}):
            assert "active credential" in run_comity(*check.splitlines()[-1].split()[1:]).output
            run_python_step()
    assert options["--subject"] in north.run_for_output("why", "visits")
