"""A trusted workload's credentials across coalitions, updates, renewals, revocations, and restores."""

import base64
import re
import shlex
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import replace
from pathlib import Path

import pytest

import study_coalitions
from agents import update_node_config
from comity.node.cli.operating import renew_workflow
from comity.node.client import MaterializationRequest, NodeError, StartRequest
from comity.node.coalition.policy_templates import TAXONOMY_TEMPLATE
from comity.node.maintenance import trusted_workloads
from comity.protocol.errors import ConfigError
from command_line import run_comity
from organizations import DIGEST
from ports import find_free_ports
from shifted_clock import ShiftedClock
from study_coalitions import (
    INSTITUTE,
    NORTH,
    TAXONOMY,
    back_up_node,
    build_policy_toml,
    restore_node,
    run_study_harness,
)
from trusted_workload import LAUNCHER, RUNS, TrustedWorkload
from workload_issuer import run_workload_issuer

pytestmark = pytest.mark.slow
DOCS = Path(__file__).parents[3] / "docs"
RECIPE_SECTION = (DOCS / "rules.md").read_text().partition("## Only production's pods")[2]
TAXONOMY_SECTION = (DOCS / "policy-reference.md").read_text().partition("### The production class")[2]
RECIPE_TEXT = RECIPE_SECTION + TAXONOMY_SECTION.partition("\n### ")[0]
RECIPE = dict(re.findall(r"```(\w+)\n(.*?)```", RECIPE_TEXT, re.DOTALL))
STEWARDS_ONLY = study_coalitions.build_asset_rule(
    "export", study_coalitions.REFUSED, 'principal in AuthorityClass::"data-steward"'
)
SHARED_POLICY = build_policy_toml({"*/shared": "outgoing"})


@pytest.fixture
def clock(monkeypatch):
    return ShiftedClock(monkeypatch)


@pytest.fixture
def harness(clock, monkeypatch):
    monkeypatch.setattr(study_coalitions, "TAXONOMY", TAXONOMY_TEMPLATE)
    with run_study_harness() as harness:
        yield harness


@pytest.fixture
def north(harness):
    north = harness.member(NORTH)
    update_node_config(north, workers_listen=f"127.0.0.1:{find_free_ports(1)[0]}")
    policy = build_policy_toml({"*/export": "outgoing", "*/**": "internal"})
    harness.create_coalition("home", [north], policy, RECIPE["cedar"] + STEWARDS_ONLY)
    return north


@pytest.fixture
def workload(north):
    with run_workload_issuer() as issuer:
        yield TrustedWorkload(north.home, issuer, "--class", "production", "--days", 60)


def submit(north, workload, asset, **changes):
    workload.rotate_tokens()
    return workload.create_client().submit_step(north.build_step_request(asset, **changes))


def trust(north, *options, status=0):
    return north.comity("worker", "trust", "prod", *options, status=status)


def get_credentials(north):
    return {row["coalition"]: row for row in north.comity("worker", "list")[0]["credentials"]}


def renew(north, *names):
    return [row["name"] for row in north.comity("renew", *names, "--yes")["endings"]]


def run_doctor(north):
    return run_comity("node", "doctor", "--home", north.home, "--json", status=None).output


def test_recipe_admits_only_the_workload_in_own_and_shared_policies(harness, north, workload):
    assert submit(north, workload, "export").outcome == "execute"
    assert (north.step("export").outcome, north.step("other").outcome) == ("refuse", "execute")
    harness.create_coalition("study", [north, harness.member(INSTITUTE)], SHARED_POLICY, RECIPE["cedar"])
    assert "prod in study is missing" in run_doctor(north)
    before = get_credentials(north)["home"]
    assert "in study is missing" in trust(north, "--asset", "shared", "--asset", "secret/**")["warnings"][-1]
    trust(north)
    assert get_credentials(north)["home"] == before
    assert "workload prod" not in run_doctor(north)
    assert (submit(north, workload, "shared").outcome, north.step("shared").outcome) == ("execute", "refuse")
    credential_assets = [
        row["assets"] for row in north.reader("study").list_credentials() if row["member"] == NORTH
    ]
    assert credential_assets == [[f"{NORTH}/**"]] * 2


def test_coalition_with_an_older_taxonomy(harness, north, workload, monkeypatch):
    monkeypatch.setattr(study_coalitions, "TAXONOMY", TAXONOMY)
    site = harness.write_policy_files("old", SHARED_POLICY)
    files = ("--taxonomy", site / "taxonomy.toml", "--policy", site / "policy.toml")
    north.comity(
        "coalition", "new", "--name", "old", "--card", north.home / "card.toml", *files, "--out", site / "c"
    )
    assert "comity worker trust prod" in north.run_for_output("coalition", "join", site / "c")
    assert "an additional --class" in trust(north, status=2)["error"]["message"]
    assert "omits it" in trust(north, "--class", "production", "--class", "data-steward")["warnings"][0]
    assert get_credentials(north)["old"]["classes"] == ["data-steward"]
    (site / "taxonomy.toml").write_text(TAXONOMY + RECIPE["toml"])
    north.comity("policy", "publish", *files, "--coalition", "old", "--yes")
    trust(north, "--class", "production")
    assert get_credentials(north)["old"]["classes"] == ["production"]


def test_renewal_extends_only_the_newest_credential(harness, north, workload, clock):
    assert renew(north) == []
    assert "renewal" not in str(submit(north, workload, "first"))
    north.stop()
    trust(north, "--class", "data-steward", "--days", 20)
    harness.start(north)
    clock.day = 15
    assert "the credential for workload prod expires" in str(submit(north, workload, "second"))
    clock.day = 50
    assert renew(north) == ["prod"]
    assert renew(north, "all") == []
    assert renew(north, "prod") == ["prod"]
    assert [submit(north, workload, asset).outcome for asset in ("export", "third")] == ["refuse", "execute"]


def test_renewal_does_not_undo_a_concurrent_update(north, workload, monkeypatch):
    renew_rows = renew_workflow._renew_rows

    def update_then_renew(*args, **kwargs):
        trust(north, "--class", "agent")
        renew_rows(*args, **kwargs)

    monkeypatch.setattr(renew_workflow, "_renew_rows", update_then_renew)
    north.comity("renew", "prod", "--yes", status=1)
    assert get_credentials(north)["home"]["classes"] == ["agent"]


@pytest.mark.parametrize("stage", ["_sign_credentials", "_deliver_credential"])
@pytest.mark.parametrize("command", ["revoke prod", "trust prod --no-launchers"])
def test_update_does_not_undo_a_concurrent_command(north, workload, monkeypatch, stage, command):
    original = getattr(trusted_workloads, stage)

    def run_command_first(*arguments):
        monkeypatch.setattr(trusted_workloads, stage, original)
        north.comity("worker", *command.split())
        return original(*arguments)

    monkeypatch.setattr(trusted_workloads, stage, run_command_first)
    assert "in the meantime" in trust(north, "--class", "agent", status=2)["error"]["message"]
    with pytest.raises(NodeError) as raised:
        workload.create_client(LAUNCHER).get_governed_assets()
    assert raised.value.code == "token_wrong"


def test_key_renewal_never_reissues_an_earlier_credential(harness, north, workload):
    trust(north, "--class", "data-steward")
    north.comity("key", "renew")
    harness.restart(north)
    assert [submit(north, workload, asset).outcome for asset in ("export", "other")] == ["refuse", "execute"]
    newest = trust(north, "--class", "agent")["credentials"][0]["credential"]
    assert "never falls back" in north.run_for_output("credential", "revoke", newest)
    assert "is revoked" in trust(north, "--no-launchers")["warnings"][0]
    north.comity("renew", "prod", "--yes", status=2)
    north.comity("key", "renew")
    assert get_credentials(north)["home"]["state"] == "missing"


def test_revoke_needs_no_key_keeps_versions_and_stops_warnings(harness, north, workload, clock, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(type(north), "bridge", workload.create_client())
        north.materialize("export")
    clock.day = 55
    assert "workload prod expires" in run_doctor(north)
    version = north.get_latest_version("export")
    key = (north.home / "keys/organization.pem").replace(harness.directory / "key.pem")
    (command,) = north.comity("worker", "revoke", "prod")["commands"]
    with pytest.raises(NodeError, match="trusts no workload"):
        submit(north, workload, "other")
    assert north.get_latest_version("export") == version
    assert renew(north) == []
    assert "workload prod" not in run_doctor(north)
    assert len(north.comity("key", "renew", "--organization-key", key)["again"]) == 1
    assert north.comity(*shlex.split(command.replace("- < KEY_FILE", str(key)))[1:])["left"] == []


def test_workload_without_credential_cannot_attach_another_intent_to_its_own(harness, north, workload):
    client = workload.create_client()
    key = harness.directory / "dana.pem"
    file = harness.directory / "ticket"
    run_comity("key", "new", key)
    terms = ("--subject", "operator/dana", "--class", "data-steward", "--action", "materialize")
    holder = ("--kind", "person", "--public", key.with_suffix(".pub.json"), "--asset", "*/**")
    person = north.comity("credential", "issue", *terms, *holder)["record"]

    def start(asset, **changes):
        intent = submit(north, workload, asset, **changes).intent
        started = client.start_output(StartRequest(intent, asset)).start
        return MaterializationRequest(intent, started, asset, DIGEST, 1, "text/csv")

    def start_as_person(asset):
        scope = ("--run", asset, "--job", "job", "--asset", asset, "--purpose", "study", "--out", file)
        north.comity("ticket", "--key", key, "--credential", person, *scope, "--force")
        return start(asset, run=asset, ticket=base64.b64encode(file.read_bytes()).decode())

    # Intent IDs are random, so several pairs are needed to cover both orders.
    own_request = start("own")
    others = [start_as_person(f"other_{number}") for number in range(6)]
    north.comity("credential", "revoke", get_credentials(north)["home"]["credential"])
    for other in others:
        with pytest.raises(NodeError) as mixed_error:
            client.record_materialization(replace(own_request, also=[other]))
        assert mixed_error.value.code == "credential_missing"
    # The workload's own intent passes the scope check, and is refused because the revocation invalidates its permit.
    with pytest.raises(NodeError) as single_error:
        client.record_materialization(own_request)
    assert single_error.value.code == "adverse_held"


def test_default_and_workload_credentials_are_independent(north, workload, clock):
    default = next(row for row in north.reader().list_credentials() if row["subject"].endswith("/dagster"))
    clock.day = 61
    north.comity("credential", "revoke", default["credential"])
    assert renew(north) == ["prod"]
    assert "no active automation credential" in run_doctor(north)
    assert north.comity("credential", "revoke", default["credential"])["left"] == []


def test_doctor_reports_an_unreachable_issuer_and_a_lost_entry(harness, north, workload):
    workload.issuer.is_down = True
    assert "can't get the keys" in run_doctor(north)
    restore_node(harness, north, back_up_node(north))
    assert "prod has a credential but is not trusted" in run_doctor(north)
    assert north.step("export").outcome == "refuse"
    north.comity("worker", "revoke", "prod")
    assert "workload prod" not in run_doctor(north)


@pytest.mark.parametrize("is_delivered", [False, True])
def test_interrupted_update_admits_nobody_until_it_is_rerun(north, workload, monkeypatch, is_delivered):
    def crash(signing, record):
        if is_delivered:
            signing.deliver(record, None)
        raise ConfigError("interrupted")

    with monkeypatch.context() as patch:
        patch.setattr(trusted_workloads, "_deliver_credential", crash)
        trust(north, "--subject", LAUNCHER, "--no-launchers", "--class", "agent", status=2)
    for subject in (RUNS, LAUNCHER):
        with pytest.raises(NodeError, match="trusts no workload"):
            workload.create_client(subject).get_governed_assets()
    assert "was interrupted" in run_doctor(north)
    assert trust(north)["credentials"][0]["classes"] == ["agent"]
    workload.create_client(LAUNCHER).get_governed_assets()


def test_check_reports_the_role_and_an_expired_credential(north, workload, clock, monkeypatch):
    for subject, role in ((RUNS, "workload"), (LAUNCHER, "launcher")):
        with workload.act_as(subject):
            assert run_comity("worker", "check", "--json").json["role"] == role
    clock.day = 61
    workload.rotate_tokens()
    with workload.act_as():
        assert "no active credential" in run_comity("worker", "check", status=None).errors
    for name, value in north.comity("worker", "issue", "dana", "--read")["variables"].items():
        monkeypatch.setenv(name, value)
    assert "The token is valid" in run_comity("worker", "check").output


def test_preview_workload_runs_in_its_preview_until_teardown(north, workload):
    assert trust(north, "--environment", "preview/pr-1")["variables"]["COMITY_PREVIEW"] == "pr-1"
    assert submit(north, workload, "export", credential="preview/pr-1").outcome == "execute"
    north.comity("preview", "end", "pr-1", "--yes")
    assert north.comity("worker", "list") == []
    assert "workload prod" not in run_doctor(north)
    north.comity("renew", "prod", "--yes", status=2)


def test_waits_for_a_starting_node(harness, north, workload, monkeypatch):
    north.stop()
    monkeypatch.setattr("comity.libraries.os_utils.process_lock.is_node_process_running", lambda _: True)
    with ThreadPoolExecutor(1) as pool:
        update = pool.submit(trust, north, "--class", "data-steward")
        has_waited = not wait([update], timeout=1).done
        harness.start(north)
        update.result()
    assert has_waited
    assert submit(north, workload, "export").outcome == "refuse"


def test_new_organization_key_reissues_only_the_newest_credential(harness, north, workload):
    trust(north, "--class", "data-steward")
    key = harness.directory / "next.pem"
    draft = harness.directory / "rekey.toml"
    run_comity("key", "new", key)
    north.comity(
        "coalition",
        "rekey",
        "--add",
        key,
        "--drop",
        north.home / "keys/organization.pub.json",
        "--out",
        draft,
    )
    north.comity("coalition", "join", draft)
    assert get_credentials(north)["home"]["state"] == "revoked"
    north.comity("key", "renew", "--organization-key", key, "--re-sign", "all")
    assert north.comity("key", "renew", "--organization-key", key)["void"] == []
    harness.restart(north)
    assert [submit(north, workload, asset).outcome for asset in ("export", "other")] == ["refuse", "execute"]
