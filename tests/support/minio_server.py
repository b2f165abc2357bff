"""Runs a real MinIO server on loopback, and creates the buckets and users of docs/release-gate.md."""

import json
import shlex
import subprocess
from contextlib import contextmanager, suppress

import httpx

from proxies import run_proxy
from s3_server import SECRET
from study_coalitions import wait_until_truthy
from system_tools import ROOT
from third_party_environments import install_conda_environment

SERVER_VARIABLES = {
    **dict.fromkeys(("MINIO_UPDATE", "MINIO_BROWSER", "MINIO_CALLHOME_ENABLE"), "off"),
    "MINIO_ROOT_USER": "nobody",
    "MINIO_ROOT_PASSWORD": SECRET,
}
READ = ["s3:ListBucket", "s3:GetObject"]
WRITE = ["s3:ListBucket", "s3:GetObject", "s3:PutObject"]
PERMISSIONS = {
    "pipeline": {"staging": WRITE},
    "exporter": {"staging": READ, "lists": READ, "outbound": WRITE},
}


def install_minio():
    return install_conda_environment("minio", "minio-server=2025.01.20") / "minio"


@contextmanager
def run_minio(folder, port):
    """Run a server without a console, update checks, or reports, and yield its administrator's `fsspec` options."""
    program = install_minio()
    url = f"http://127.0.0.1:{port}"
    settings = SERVER_VARIABLES | {"HOME": str(folder)}
    command = [program, "server", "--quiet", "--address", f"127.0.0.1:{port}", folder / "objects"]

    def is_ready():
        with suppress(httpx.TransportError):
            return httpx.get(f"{url}/minio/health/cluster", trust_env=False).is_success

    with (
        run_proxy({}) as dead_end_proxy,
        subprocess.Popen(command, env=settings | {"HTTPS_PROXY": dead_end_proxy.url}) as server,
    ):
        try:
            wait_until_truthy(is_ready)
            yield {"endpoint_url": url, "key": "nobody", "secret": SECRET}
        finally:
            server.kill()


def build_client_command(url):
    """Return a shell command for MinIO's client, in which the alias `store` is the server's administrator."""
    program = install_conda_environment("minio-client", "minio-client=2025.08.13") / "mc"
    host = url.replace("://", f"://nobody:{SECRET}@")
    return f"MC_UPDATE=off MC_HOST_store={host} {shlex.quote(str(program))} --quiet --config-dir mc"


def build_setup_script(url):
    """Return a shell script that creates the buckets and users. It writes files to its working directory."""
    mc = build_client_command(url)
    withdrawals = ROOT / "examples/exporter/withdrawals.csv"
    lines = [
        f"{mc} mb store/staging store/lists store/outbound",
        f"{mc} cp {shlex.quote(str(withdrawals))} store/lists",
    ]
    for user, buckets in PERMISSIONS.items():
        statements = [
            {
                "Effect": "Allow",
                "Action": actions,
                "Resource": [f"arn:aws:s3:::{name}", f"arn:aws:s3:::{name}/*"],
            }
            for name, actions in buckets.items()
        ]
        lines += [
            f"echo '{json.dumps({'Version': '2012-10-17', 'Statement': statements})}' > {user}.json",
            f"{mc} admin user add store {user} secret-of-{user}",
            f"{mc} admin policy create store {user} {user}.json",
            f"{mc} admin policy attach store {user} --user {user}",
        ]
    return "\n".join(lines)


def build_storage_variables(url, user):
    """Return the variables with which a job of the exporter example connects to this server, and to nothing else."""
    return {
        "AWS_ENDPOINT_URL": url,
        "AWS_ACCESS_KEY_ID": user,
        "AWS_SECRET_ACCESS_KEY": f"secret-of-{user}",
        "AWS_EC2_METADATA_DISABLED": "true",
        "STAGING_URL": "s3://staging",
        "OUTBOUND_URL": "s3://outbound",
        "WITHDRAWALS_URL": "s3://lists/withdrawals.csv",
    }
