"""Installs Dagster in the test cluster from deploy/helm/dagster-values.yaml, and launches runs through GraphQL."""

from __future__ import annotations

import json
import os
import shlex
from dataclasses import dataclass
from typing import Any

from kubernetes_cluster import Cluster, wait_for
from system_tools import ROOT

FILES = ROOT / "tests/deploy/cluster"
GRAPHQL_URL = "http://dagster-dagster-webserver.dagster.svc/graphql"
LAUNCH = """mutation($parameters: ExecutionParams!) { launchRun(executionParams: $parameters) {
    __typename ... on LaunchRunSuccess { run { id } } ... on Error { message } } }"""
STATE = """query($id: ID!) { runOrError(runId: $id) {
    ... on Run { status creationTime startTime tags { key value } } } }"""
BACKFILL = """mutation($parameters: LaunchBackfillParams!) { launchPartitionBackfill(backfillParams: $parameters) {
    __typename ... on LaunchBackfillSuccess { backfillId } ... on Error { message } } }"""
BACKFILL_STATE = """query($id: String!) { partitionBackfillOrError(backfillId: $id) {
    ... on PartitionBackfill { status error { message } runs { id } } } }"""
DAEMONS = "{ instance { daemonHealth { allDaemonStatuses { daemonType required lastHeartbeatTime } } } }"
LOG = """query($id: ID!) { logsForRun(runId: $id) { ... on EventConnection { events {
    ... on MessageEvent { message } ... on ErrorEvent { error { message causes { message } } } } } } }"""
RELOAD = """mutation($name: String!) { reloadRepositoryLocation(repositoryLocationName: $name) {
    ... on WorkspaceLocationEntry { locationOrLoadError { __typename ... on Error { message } } } } }"""


@dataclass(frozen=True)
class Dagster:
    """Dagster's webserver, daemon, and code servers, with PostgreSQL, in the namespace `dagster`."""

    cluster: Cluster

    def install(self) -> None:
        """Install the chart in `COMITY_DAGSTER_CHART`, or else a stand-in that accepts the same values."""
        chart = shlex.quote(os.environ.get("COMITY_DAGSTER_CHART", str(FILES / "dagster_chart")))
        self.cluster.run("kubectl create -n dagster -f postgresql.yaml", FILES)
        self.cluster.wait_for_pod("dagster", "postgresql")
        # The official chart's schema refers to online documents.
        self.cluster.run(
            f"helm install dagster {chart} -n dagster --skip-schema-validation"
            " -f deploy/helm/dagster-values.yaml -f tests/deploy/cluster/dagster-overrides.yaml"
        )

    def wait_until_ready(self) -> None:
        """Wait until the webserver has loaded the code locations, and any replaced pods have stopped."""
        self.cluster.run("kubectl rollout status deployment -n dagster")
        wait_for(lambda: "Terminating" not in self.cluster.run("kubectl get pods -n dagster"), "old pods")
        loaded = {"locationOrLoadError": {"__typename": "RepositoryLocation"}}
        wait_for(
            lambda: all(self._query(RELOAD, name=name) == loaded for name in ("pipeline", "finance")),
            "the code locations",
        )

    def launch(self, *assets: str, location: str = "pipeline", job: str = "__ASSET_JOB", **tags: str) -> str:
        """Launch a run as Dagster's UI does, and return its ID."""
        selector = {
            "repositoryLocationName": location,
            "repositoryName": "__repository__",
            "jobName": job,
            "assetSelection": [{"path": [asset]} for asset in assets] or None,
        }
        metadata = {"tags": [{"key": key, "value": value} for key, value in tags.items()]}
        result = self._query(LAUNCH, parameters={"selector": selector, "executionMetadata": metadata})
        assert "run" in result, result
        return result["run"]["id"]

    def launch_backfill(self, asset: str, *partitions: str) -> list[str]:
        """Launch a backfill, and return its runs once the daemon has created one for each partition."""
        result = self._query(
            BACKFILL, parameters={"assetSelection": [{"path": [asset]}], "partitionNames": partitions}
        )
        assert "backfillId" in result, result
        backfill = result["backfillId"]
        wait_for(lambda: len(self._read_backfill(backfill)["runs"]) == len(partitions), "the backfill's runs")
        return [run["id"] for run in self._read_backfill(backfill)["runs"]]

    def wait_for_backfill(self, run: str) -> None:
        """Wait until the backfill that a run belongs to has succeeded."""
        backfill = self.read_tags(run)["dagster/backfill"]
        wait_for(lambda: self._read_backfill(backfill)["status"] == "COMPLETED_SUCCESS", "the backfill")

    def wait_for_failure(self, run: str) -> None:
        wait_for(lambda: self._query(STATE, id=run)["status"] == "FAILURE", f"run {run} to fail")

    def wait_for_success(self, run: str) -> None:
        wait_for(lambda: self._read_state(run)["status"] == "SUCCESS", f"run {run}")

    def wait_for_pod(self, run: str) -> str:
        """Wait until a run has started, and return the name of its pod."""
        wait_for(lambda: self._read_state(run)["status"] == "STARTED", f"run {run} to start")
        [pod] = self.list_pods(run)
        return pod

    def wait_for_pause(self, run: str) -> None:
        """Wait until a run has reached a call to `pause` in the pipeline's definitions."""
        self.run_in_pod(run, "until test -e /run/pause; do sleep 0.2; done")

    def resume(self, run: str) -> None:
        self.run_in_pod(run, "echo > /run/pause")

    def run_in_pod(self, run: str, script: str) -> str:
        return self.cluster.run(
            f"kubectl exec -n dagster {self.wait_for_pod(run)} -- sh -c {shlex.quote(script)}"
        )

    def measure_start_delay_s(self, run: str) -> float:
        """Wait until a run has succeeded, and return the time from its submission until it started in its pod."""
        self.wait_for_success(run)
        state = self._read_state(run)
        return state["startTime"] - state["creationTime"]

    def read_oldest_heartbeat_time(self) -> float:
        daemons = self._query(DAEMONS)["daemonHealth"]["allDaemonStatuses"]
        return min(daemon["lastHeartbeatTime"] for daemon in daemons if daemon["required"])

    def read_status(self, run: str) -> str:
        return self._read_state(run)["status"]

    def read_log(self, run: str) -> str:
        events = self._query(LOG, id=run)["events"]
        return "\n".join(f"{event['message']}{event.get('error') or ''}" for event in events)

    def read_tags(self, run: str) -> dict[str, str]:
        return {tag["key"]: tag["value"] for tag in self._read_state(run)["tags"]}

    def list_pods(self, run: str) -> list[str]:
        pods = self.cluster.get("dagster", f"pods -l dagster/run-id={run}")["items"]
        return [pod["metadata"]["name"] for pod in pods]

    def _read_state(self, run: str) -> Any:
        """Return a run's status and tags. If the run has failed, fail the test with the run's log."""
        state = self._query(STATE, id=run)
        assert state["status"] not in ("FAILURE", "CANCELED"), self.read_log(run)
        return state

    def _read_backfill(self, backfill: str) -> Any:
        state = self._query(BACKFILL_STATE, id=backfill)
        assert "FAIL" not in state["status"], state
        return state

    def _query(self, query: str, **variables: object) -> Any:
        body = json.dumps({"query": query, "variables": variables})
        command = f"curl -sS --retry 3 --retry-connrefused --json @- {GRAPHQL_URL}"
        response = json.loads(self.cluster.run(command, stdin=body))
        assert "errors" not in response, response
        return next(iter(response["data"].values()))
