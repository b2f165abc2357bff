"""Tests trusted workloads together with several coalitions, sealing, sharing, sensors, agents, and pooled queries."""

import base64
import threading
from operator import methodcaller

import dagster as dg
import pandas as pd
import pytest

import comity
from agents import CredentialHolder, create_agent, create_query_member
from comity.dagster_bridge import GovernedFilesIOManager, govern, partner_assets, partner_sensor
from comity.node.cli.authority.mcp_server import ToolCaller
from comity.node.client import NodeError, StartRequest, pool_client
from comity.node.client.agent_client import AgentClient
from comity.node.client.pool_schemas import CollectRequest, PooledQueryRequest
from command_line import run_comity
from pooling_study import TOTAL_SQL, build_pooling_policy, build_visits_table, offer_table
from ports import find_free_ports
from script_clinic import run_source_step
from sealed_study import (
    ASSETS,
    EACH_VERSION,
    RELEASED,
    SEALED_POLICY,
    UNSEALED_POLICY,
    build_marked_table,
    find_unencrypted_files,
)
from shared_study import SharedStudy
from study_coalitions import INSTITUTE, NORTH, REFUSED, build_asset_rule, build_policy_toml, wait_until_truthy
from trusted_workload import LAUNCHER, TrustedWorkload
from workload_issuer import run_workload_issuer

pytestmark = pytest.mark.slow

# In these tests, only workloads have the class `officer`.
ONLY_WORKLOADS = build_asset_rule("released", REFUSED, 'principal in AuthorityClass::"officer"')
WITHOUT_NAMES = 'sealed = ["health"]\n' + build_policy_toml(
    ASSETS | {"*/released": 'health\nkeep = ["days"]'}
)


@pytest.fixture
def trust():
    with run_workload_issuer() as issuer:
        yield lambda member: TrustedWorkload(member.home, issuer, "--class", "officer")


def create_members(harness, coalition, names, policy=UNSEALED_POLICY, rules=""):
    members = [
        create_query_member(harness, name, workers_listen=f"127.0.0.1:{port}")
        for name, port in zip(names, find_free_ports(len(names)), strict=True)
    ]
    harness.create_coalition(coalition, members, policy, rules)
    return members


def load_definitions(member, assets, **store):
    """Govern assets with the node that the environment specifies."""
    resources = {"io_manager": GovernedFilesIOManager(base=str(member.home / "data"), **store)}
    return govern(dg.Definitions(assets, resources=resources), code_root=member.home, wait_max_s=10.0)


def run_assets(workload, member, assets, partition=None, **store):
    with workload.act_as():
        job = load_definitions(member, assets, **store).resolve_implicit_global_asset_job_def()
        return job.execute_in_process(partition_key=partition)


def find_credential(member, subject):
    return next(
        row["credential"] for row in member.reader().list_credentials() if row["subject"].endswith(subject)
    )


def test_sealed_partitions_reach_a_partner_despite_a_retry_a_restart_and_an_issuer_outage(
    study_harness, trust, monkeypatch
):
    monkeypatch.setattr("comity.node.workloads.issuer_keys.FETCH_INTERVAL_S_MIN", 1)
    north, institute = create_members(
        study_harness, "study", [NORTH, INSTITUTE], SEALED_POLICY, ONLY_WORKLOADS
    )
    study_harness.create_coalition("home", [north], SEALED_POLICY, ONLY_WORKLOADS)
    north.comity("node", "backup", study_harness.directory / "north.backup")
    north.comity("share", "released", "--to", INSTITUTE, "--coalition", "study")
    writer = trust(north)
    reader = trust(institute)
    issuer = writer.issuer
    days = dg.StaticPartitionsDefinition(["1", "2"])
    attempts = []

    def end_outage_once_noticed():
        wait_until_truthy(lambda: any(line["event"] == "issuer_unreachable" for line in study_harness.lines))
        issuer.is_down = False

    def define_assets():
        @dg.asset(partitions_def=days)
        def patients(context) -> pd.DataFrame:
            return build_marked_table(int(context.partition_key))

        @dg.asset(partitions_def=days, retry_policy=dg.RetryPolicy(max_retries=1))
        def released(context, patients: pd.DataFrame) -> pd.DataFrame:
            attempts.append(context.partition_key)
            if len(attempts) == 1:
                raise ConnectionError
            if len(attempts) == 2:
                # The issuer replaces its key, and the restarted node can't fetch the new one at first.
                issuer.keys = []
                issuer.is_down = True
                issuer.add_key()
                # The scan for an export's own writes must not see these token files.
                for workload in (writer, reader):
                    methodcaller("rotate_tokens")(workload)
                study_harness.restart(north)
                threading.Thread(target=end_outage_once_noticed).start()
            return patients

        return [patients, released]

    def fetch(partition):
        options = {"store": institute.home / "data", "code_root": institute.home}
        inputs = [comity.Asset(RELEASED, partition=partition)]
        with reader.act_as(), comity.step(inputs=inputs, outputs=["pooled"], **options) as step:
            rows = step.read(RELEASED)
            step.write("pooled", rows)
        return rows.to_dict("list")

    run_assets(writer, north, define_assets(), "1")
    study_harness.wait_until_connected(institute, "study")
    assert fetch("1") == build_marked_table(1).to_dict("list")
    study_harness.change_policy("study", [north, institute], WITHOUT_NAMES, ONLY_WORKLOADS)
    run_assets(writer, north, define_assets(), "2")
    assert fetch("2") == {"days": [2, 0, 8]}
    assert attempts == ["1", "1", "2"]
    assert not find_unencrypted_files(north.home / "data") + find_unencrypted_files(north.home / "shared")
    assert north.step("released").outcome == "refuse"


def test_launcher_loads_partner_assets_and_evaluates_the_partner_sensor(study_harness, trust):
    study = SharedStudy(study_harness, *create_members(study_harness, "study", [NORTH, INSTITUTE]))
    study.north.comity("share", "released", "--to", INSTITUTE)
    study.release()
    workload = trust(study.institute)

    def pooled(released: pd.DataFrame) -> pd.DataFrame:
        return released

    define_asset = dg.asset(ins={"released": dg.AssetIn([NORTH, "released"])})
    with workload.act_as(LAUNCHER):
        partners = wait_until_truthy(partner_assets)
        sensor = partner_sensor("pooling", watch=[RELEASED], target="pooled")
        definitions = load_definitions(study.institute, [*partners, define_asset(pooled)])
        definitions = dg.Definitions.merge(definitions, dg.Definitions(sensors=[sensor]))
        tick = sensor.evaluate_tick(dg.build_sensor_context(definitions=definitions))
    assert len(tick.run_requests) == 1, tick.skip_message
    run_assets(workload, study.institute, [*partners, define_asset(pooled)])
    assert pd.read_parquet(study.institute.home / "data/pooled.parquet").equals(build_marked_table())


def test_copy_sensor_fails_as_a_launcher_and_works_as_a_separate_workload(study_harness, trust):
    north, institute = create_members(
        study_harness, "study", [NORTH, INSTITUTE], UNSEALED_POLICY + EACH_VERSION
    )
    workload = trust(north)
    exchange = study_harness.directory / "exchange"
    store = {"exchange": str(exchange), "publish": ["released"]}
    run_assets(workload, north, [dg.asset(name="released")(lambda: build_marked_table(1))], **store)
    assert not find_unencrypted_files(exchange)
    SharedStudy(study_harness, north, institute).create_release_officer()("approve", "released", "--yes")
    with workload.act_as(LAUNCHER):
        (sensor,) = load_definitions(north, [], **store).sensors
        with pytest.raises(dg.Failure, match="separate workload"):
            sensor(dg.build_sensor_context())
        north.comity("worker", "trust", "prod", "--no-launchers")
        terms = ("--issuer", workload.issuer.url, "--subject", LAUNCHER, "--class", "data-steward")
        north.comity("worker", "trust", "code", *terms, "--asset", "released")
        assert sensor(dg.build_sensor_context()).skip_message == "Approved versions copied: 1."
    assert find_unencrypted_files(exchange)


def test_agent_that_connects_with_a_workloads_token_has_only_its_own_authority(study_harness, trust):
    (north,) = create_members(study_harness, "home", [NORTH], rules=ONLY_WORKLOADS)
    workload = trust(north)
    agent = create_agent(north, "--read", "**", "--asset", "**")
    with workload.act_as():
        run_source_step("patients", build_marked_table(), store=north.home / "data")
    caller = ToolCaller(agent.caller.identity, lambda: AgentClient(workload.create_client()))
    for asset, outcome in (("drafts/days", "execute"), ("released", "refuse")):
        response = caller.call("make", {"asset": asset, "sql": "SELECT days FROM patients"})
        assert response["outcome"] == outcome, response
    assert workload.create_client().submit_step(north.build_step_request("released")).outcome == "execute"


def test_pooled_query_belongs_to_the_workload_that_submitted_it(study_harness, trust):
    north, institute = create_members(
        study_harness, "study", [NORTH, INSTITUTE], build_pooling_policy("visits")
    )
    offer_table(north, institute, "visits", build_visits_table(a=30))
    workload = trust(institute)
    request = PooledQueryRequest("visits", TOTAL_SQL.format("visits"))
    # The site keeps responding under its default credential.
    trust(north)
    with workload.act_as():
        assert run_comity("pool", request.sql, "--wait", 20, "--json").json["rows"][0]["patients"] == 30
    query = pool_client.submit_query(workload.create_client(), request).question
    assert pool_client.submit_query(institute.bridge, request).question != query
    with pytest.raises(NodeError, match="Only the trusted workload prod"):
        pool_client.fetch_site_response(institute.bridge, CollectRequest(query, NORTH))
    other = CredentialHolder.create(institute, "automation").issue_credential("--asset", "**").credential
    with pytest.raises(NodeError, match="under its own credential"):
        pool_client.submit_query(
            workload.create_client(), PooledQueryRequest("visits", request.sql, credential=other)
        )


def test_workload_with_a_revoked_credential_cannot_use_a_persons_permit(study_harness, trust):
    (north,) = create_members(study_harness, "home", [NORTH])
    client = trust(north).create_client()
    file = study_harness.directory / "ticket"
    person = CredentialHolder.create(north, "person").issue_credential("--asset", "**")
    signer = ("--key", person.key, "--credential", person.credential)
    north.comity("ticket", *signer, "--job", "job", "--asset", "released", "--out", file)
    north.comity("credential", "revoke", find_credential(north, "trusted-workload/prod"))
    permitted = north.step("released", ticket=base64.b64encode(file.read_bytes()).decode())
    with pytest.raises(NodeError, match="no active credential"):
        client.start_output(StartRequest(permitted.intent, "released"))


def test_preview_does_not_become_the_default_where_only_a_workload_runs_in_production(study_harness, trust):
    north = create_query_member(study_harness, NORTH, workers_listen=f"127.0.0.1:{find_free_ports(1)[0]}")
    site = study_harness.write_policy_files("home", UNSEALED_POLICY)
    files = (
        "--card",
        north.home / "card.toml",
        "--taxonomy",
        site / "taxonomy.toml",
        "--policy",
        site / "policy.toml",
    )
    north.comity("coalition", "new", "--name", "home", *files, "--out", site / "home.toml")
    north.comity("coalition", "join", site / "home.toml")
    study_harness.start(north)
    client = trust(north).create_client()
    north.comity("preview", "start", "pr-1", "--class", "data-steward")
    assert client.submit_step(north.build_step_request("released")).outcome == "execute"
    with pytest.raises(NodeError, match="no automation credential"):
        north.step("released")
