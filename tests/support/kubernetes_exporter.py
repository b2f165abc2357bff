"""Installs MinIO and the exporter of docs/release-gate.md in the test cluster."""

from __future__ import annotations

import secrets
import shutil
from dataclasses import dataclass

from exporter_example import EXAMPLE, read_guide
from kubernetes_cluster import PodResult, wait_for
from kubernetes_organizations import Organization
from minio_server import (
    SERVER_VARIABLES,
    build_client_command,
    build_setup_script,
    build_storage_variables,
    install_minio,
)

MINIO_URL = "http://minio.storage.svc:9000"


@dataclass(frozen=True)
class Exporter:
    """An organization's exporter in the namespace `exporter`, and its buckets in the namespace `storage`."""

    clinic: Organization

    def install(self) -> None:
        """Add the guide's entries to the policy, and run its commands, which also narrow Dagster's scope."""
        clinic = self.clinic
        self._install_minio()
        image = clinic.directory / "exporter"
        image.mkdir()
        (image / "Dockerfile").write_text("FROM dagster:current\nWORKDIR /app\n")
        clinic.cluster.build_image("exporter:1.0", image)

        values = clinic.read_values()
        entries = read_guide("Define the export", "toml")
        policy = values["policy"]["policy.toml"]
        values["policy"]["policy.toml"] = policy.replace("[[assets]]", f"{entries}\n[[assets]]", 1)
        clinic.write_values(values)
        clinic.follow("Change the policy")
        clinic.wait_for_members("study")

        shutil.copy(EXAMPLE / "kubernetes.yaml", clinic.directory)
        variables = build_storage_variables(MINIO_URL, "exporter").items()
        (clinic.directory / "storage.env").write_text(
            "".join(f"{name}={value}\n" for name, value in variables)
        )
        clinic.run(read_guide("Run the exporter on Kubernetes", "sh"))
        clinic.run("""kubectl patch cronjob exporter -n exporter -p '{"spec": {"suspend": true}}'""")

    def _install_minio(self) -> None:
        clinic = self.clinic
        image = self.clinic.directory / "minio"
        image.mkdir()
        shutil.copy(install_minio(), image)
        (image / "Dockerfile").write_text(
            'FROM services:1\nCOPY minio /\nCMD ["/minio", "server", "/data"]\n'
        )
        clinic.cluster.build_image("minio:1", image)
        variables = " ".join(f"--env {name}={value}" for name, value in SERVER_VARIABLES.items())
        clinic.run("kubectl create namespace storage; kubectl wait -n storage sa/default --for create")
        clinic.run(
            f"kubectl run minio -n storage --image registry.example/minio:1 --port 9000 --expose {variables}"
        )
        clinic.cluster.wait_for_pod("storage", "minio")
        clinic.run(
            f"curl -fsS --retry 60 --retry-delay 1 --retry-all-errors {MINIO_URL}/minio/health/cluster"
        )
        clinic.run(build_setup_script(MINIO_URL))

    def run(self) -> PodResult:
        """Run the CronJob once."""
        clinic = self.clinic
        job = f"export-{secrets.token_hex(3)}"
        clinic.run(f"kubectl create job {job} -n exporter --from cronjob/exporter")
        outcome = wait_for(
            lambda: clinic.cluster.get("exporter", f"job/{job}")["status"].keys() & {"succeeded", "failed"},
            job,
        )
        return PodResult("succeeded" in outcome, clinic.run(f"kubectl logs -n exporter job/{job}"))

    def run_as_pipeline(self, code: str) -> PodResult:
        """Run Python code with the identity and image of Dagster's run pods, and the pipeline's storage credential."""
        variables = build_storage_variables(MINIO_URL, "pipeline")
        return self.clinic.run_script(f"import os\nos.environ.update({variables})\n{code}")

    def read_outbound_bucket(self) -> dict[str, bytes]:
        self.clinic.run(f"rm -rf outbound; {build_client_command(MINIO_URL)} mirror store/outbound outbound")
        return {file.name: file.read_bytes() for file in (self.clinic.directory / "outbound").iterdir()}
