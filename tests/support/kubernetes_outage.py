"""Takes the clinic's node in the test cluster offline, and watches it with Prometheus."""

from __future__ import annotations

import json
import shutil
from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import yaml

from kubernetes_cluster import Cluster, wait_for
from kubernetes_dagster import FILES
from kubernetes_organizations import Organization, read_blocks
from third_party_environments import install_conda_environment

UNUSED_POD_ADDRESS = "10.244.0.254"
SILENT_ENDPOINT = f"""
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {{name: silent, labels: {{kubernetes.io/service-name: comity}}}}
addressType: IPv4
ports: [{{name: workers, port: 8411}}]
endpoints: [{{addresses: [{UNUSED_POD_ADDRESS}]}}]
"""
CURL_REFUSED = 7
CURL_TIMED_OUT = 28


@contextmanager
def remove_node_pod(cluster: Cluster) -> Generator[None]:
    """Leave the node without a pod, so that its Service refuses connections."""
    cluster.run("kubectl scale -n comity statefulset/comity --replicas 0")
    try:
        cluster.run("kubectl wait -n comity pod/comity-0 --for delete --timeout 90s")
        yield
    finally:
        cluster.run("kubectl scale -n comity statefulset/comity --replicas 1")
        cluster.wait_for_pod("comity", "comity-0")


@contextmanager
def drop_packets(cluster: Cluster) -> Generator[None]:
    """While the node has no pod, make connections to it time out, as they do when its machine has failed."""
    # Without a neighbor entry, the kernel would report that the address is unreachable.
    cluster.run(f"ip neighbor replace {UNUSED_POD_ADDRESS} lladdr 02:00:00:00:00:fe dev cni0")
    cluster.run("kubectl create -n comity -f -", stdin=SILENT_ENDPOINT)
    try:
        wait_for(lambda: _try_connection(cluster) == CURL_TIMED_OUT, "dropped packets")
        yield
    finally:
        cluster.run("kubectl delete -n comity endpointslice/silent")
    wait_for(lambda: _try_connection(cluster) == CURL_REFUSED, "refused connections")


def _try_connection(cluster: Cluster) -> int:
    curl = "kubectl exec -n dagster postgresql -- curl -s --max-time 5 https://comity.comity.svc:8411"
    return int(cluster.run(f"{curl} || echo $?"))


@dataclass(frozen=True)
class Prometheus:
    """Prometheus in the clinic's namespace, with the rules in deploy/alerts.yaml."""

    clinic: Organization

    def install(self) -> None:
        """Give the node a metrics token as the manual describes, and wait until both jobs have scraped it."""
        clinic = self.clinic
        setting = "metrics_token_file"
        self._build_image()
        clinic.run(
            "kubectl create secret generic comity-metrics -n comity --from-literal token=$(openssl rand -hex 32)"
        )
        secrets = yaml.safe_load(read_blocks("Serve metrics and the web UI", "yaml", "node-reference.md")[0])[
            "secretFiles"
        ]
        clinic.write_values(clinic.read_values() | {"secretFiles": {setting: secrets[setting]}})
        clinic.follow("Change the settings", page="node-reference.md")
        clinic.wait_for_members("study")
        clinic.run("kubectl create configmap alerts -n comity --from-file deploy/alerts.yaml")
        clinic.cluster.run("kubectl create -n comity -f prometheus.yaml", FILES)
        clinic.cluster.wait_for_pod("comity", "prometheus")
        wait_for(lambda: len(self.get("query?query=up")["result"]) == 2, "both scrapes")

    def _build_image(self) -> None:
        # Debian's build of Prometheus has no Kubernetes service discovery.
        image = self.clinic.directory / "prometheus"
        image.mkdir()
        shutil.copy(install_conda_environment("prometheus", "prometheus=2.34") / "prometheus", image)
        (image / "Dockerfile").write_text("FROM services:1\nCOPY prometheus /usr/local/bin/\n")
        self.clinic.cluster.build_image("prometheus:1", image)

    def get(self, path: str) -> Any:
        url = f"/api/v1/namespaces/comity/pods/prometheus:9090/proxy/api/v1/{path}"
        return json.loads(self.clinic.run(f"kubectl get --raw '{url}'"))["data"]

    def list_alerts(self) -> list[str]:
        """Return the names of the pending and firing alerts."""
        return [alert["labels"]["alertname"] for alert in self.get("alerts")["alerts"]]

    def find_first_firing_time(self, alert: str, since: float) -> float:
        return min(
            timestamp
            for series in self.get("query?query=ALERTS%5B1h%5D")["result"]
            if (series["metric"]["alertname"], series["metric"]["alertstate"]) == (alert, "firing")
            for timestamp, _ in series["values"]
            if timestamp >= since
        )
