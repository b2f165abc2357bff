"""Tests the demo and login through an HTTPS-inspecting proxy with other Python and dependency versions.

The tests run on Python 3.13, with the pinned versions and with the lowest versions that `pyproject.toml` allows.
"""

import subprocess
import tomllib

import pytest

from comity.node.dev.processes import build_child_env, start_process, stop_processes
from login_providers import run_fake_provider
from ports import find_free_ports
from proxies import write_self_signed_certificate
from third_party_environments import ROOT, install_python_environment
from waiting import PollTimer

pytestmark = pytest.mark.xdist_group("versions")

HOST = "login.example"
LOG_IN = f"""
from pathlib import Path
from comity.node.node_dir.config import Config
from comity.node.node_dir.oidc_client import OidcProvider
login = dict(login_issuer="https://{HOST}", login_client_id="comity", login_groups=("officers",))
config = Config("clinic.example", "spiffe://clinic.example/node/n1", page_listen="127.0.0.1:8410", **login)
print(OidcProvider(Path(), config).log_in("code", "0" * 43, "http://127.0.0.1:8410/login", "code").subject)
"""


def find_python(version):
    command = ["bash", "-c", 'source scripts/_environment; find_python; echo "$python"']
    variables = build_child_env(COMITY_PYTHON=version)
    search = subprocess.run(command, cwd=ROOT, env=variables, capture_output=True, text=True, check=False)
    return search.stdout.strip() or pytest.skip(f"install Python {version}")


@pytest.fixture(scope="module", params=["python-3.13", "lowest"])
def programs(request):
    if request.param == "lowest":
        # The demo seals an asset.
        choice = ("--resolution", "lowest-direct", "cryptography>=50")
    else:
        choice = ("--constraint", "scripts/tested_versions/comity.txt")
    # With the ranges among the arguments, an edit of one makes the environment anew.
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = project["optional-dependencies"]
    ranges = [*project["dependencies"], *extras["node"], *extras["dagster"]]
    return install_python_environment(
        request.param, *choice, *ranges, "-e", ".[node,dagster]", python=find_python("3.13")
    )


def test_demo_passes_all_its_checks(programs, tmp_path):
    command = [programs / "python", "-P", "-m", "demo_short"]
    variables = build_child_env(PYTHONPATH=str(ROOT / "scripts"), PYTHONDONTWRITEBYTECODE="")
    subprocess.run(command, cwd=tmp_path, env=variables, check=True, timeout=400)


@pytest.fixture(scope="module")
def inspecting_proxy(tmp_path_factory):
    """The address and the root of mitmproxy. It sends every request to a login provider on the loopback."""
    folder = tmp_path_factory.mktemp("proxy")
    (port,) = find_free_ports(1)
    program = install_python_environment("mitmproxy", "mitmproxy==12.3.1") / "mitmdump"
    root = write_self_signed_certificate(folder, "proxy.example", critical=False).rename(
        folder / "mitmproxy-ca.pem"
    )
    with run_fake_provider() as provider:
        options = [
            f"confdir={folder}",
            "connection_strategy=lazy",
            "upstream_cert=false",
            f"listen_port={port}",
        ]
        options += ["listen_host=127.0.0.1", f"map_remote=|^https?://[^/]+|{provider.issuer}"]
        provider.issuer = f"https://{HOST}"
        command = [program, *(f"--set={option}" for option in options)]
        log = folder / "log"
        wait = PollTimer(60)
        child = start_process("mitmdump", command, log, build_child_env(PYTHONUNBUFFERED="1"))
        try:
            while "listening" not in log.read_text():
                wait.pause(log.read_text())
            yield f"http://127.0.0.1:{port}", root
        finally:
            stop_processes([child])


def test_login_through_inspecting_proxy_requires_trusted_root_certificate(programs, inspecting_proxy):
    address, root = inspecting_proxy

    def log_in(**variables):
        command = [programs / "python", "-Pc", LOG_IN]
        variables = {"HTTPS_PROXY": address, **variables}
        return subprocess.run(command, env=variables, capture_output=True, text=True, check=False)

    assert "doesn't trust the TLS certificate" in log_in().stderr
    trusted_result = log_in(SSL_CERT_FILE=str(root))
    assert trusted_result.stdout == "anna\n", trusted_result.stderr
