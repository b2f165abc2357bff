"""Tests the Dockerfile, and that the image's commands run without root and with a single writable directory.

The Kubernetes manifest is tested without a cluster, by checking its fields, its consistency with the image, and its
commands.
"""

from __future__ import annotations

import json
import os
import pwd
import re
import select
import shlex
import shutil
import subprocess
import sys
import sysconfig
import venv
from collections.abc import Iterator
from importlib.metadata import distributions
from pathlib import Path
from typing import Any

import pytest
import yaml
from packaging.utils import canonicalize_name

from comity.node.node_dir.config import CONFIG_BYTES_MAX, parse_config
from comity.node.node_dir.node_directory import NodeDirectory
from comity.protocol.serialization.toml_document import parse_toml
from command_line import find_usage_error
from in_process_nodes import build_clean_environment, create_coalition, create_short_temp_dir
from memory_coalition import NORTH
from ports import find_free_ports
from system_tools import ROOT, require_tool, skip_or_fail_in_ci
from wheelhouse.packages import brought

FILE = ROOT / "deploy/Dockerfile"
IGNORED = ROOT / "deploy/Dockerfile.dockerignore"
MANIFEST = (ROOT / "deploy/kubernetes.yaml").read_text()
SET, *SERVICES = yaml.safe_load_all(MANIFEST)
POD = SET["spec"]["template"]["spec"]
(PREPARE,) = POD["initContainers"]
(NODE,) = POD["containers"]
EXAMPLES = re.findall(r"^#     (.*)$", MANIFEST, re.MULTILINE)
RELEASED_PROBE = "comity node status --json"
"""Manifests deployed from 0.5.0 still run this probe after their image is upgraded."""
READY_S = 60.0
NOBODY = 10_001
ENTER = """
set -eu
mount --make-rprivate /
mount --bind "$1" "$1"
case "$2" in
    /root/*)
        mount --bind "$2" /mnt
        mount -t tmpfs -o mode=755 none /root
        mkdir -p "$2"
        mount --move /mnt "$2"
        mount -o remount,ro /root
        ;;
esac
mount -o remount,bind,ro /
for place in /tmp /var /dev/shm /run; do
    mountpoint -q "$place" && mount -o remount,bind,ro "$place" || true
done
shift 2
exec setpriv --reuid=10001 --regid=10001 --clear-groups --no-new-privs --bounding-set=-all --inh-caps=-all "$@"
"""
"""One writable folder ($1), and all else read-only, as `docker run --read-only --user 10001 -v` has it.

$2 is where Python is: below /root others would not reach it.
"""


@pytest.fixture
def directory() -> Iterator[Path]:
    with create_short_temp_dir() as folder:
        yield folder


def read_instructions() -> list[tuple[str, str]]:
    """The file's instructions in their order, each with its words."""
    text = re.sub(r"^#.*\n", "", FILE.read_text(), flags=re.MULTILINE).replace("\\\n", " ")
    lines = [line.strip() for line in text.splitlines() if line.strip()]
    return [(word, rest.strip()) for word, _, rest in (line.partition(" ") for line in lines)]


def get_last_instruction(word: str) -> str:
    return [rest for name, rest in read_instructions() if name == word][-1]


def test_dockerfile_uses_only_known_instructions() -> None:
    known = {"FROM", "COPY", "WORKDIR", "RUN", "ENV", "USER", "VOLUME", "EXPOSE", "HEALTHCHECK", "STOPSIGNAL"}
    assert {word for word, _ in read_instructions()} <= known | {"ENTRYPOINT", "CMD"}


def test_base_images_are_pinned_and_final_stage_excludes_build_tools() -> None:
    bases = [rest for word, rest in read_instructions() if word == "FROM"]
    assert len(bases) == 2
    assert all(re.fullmatch(r"python:3\.\d+-slim-\w+( AS build)?", base) for base in bases)
    last_stage = read_instructions()[
        [n for n, (word, _) in enumerate(read_instructions()) if word == "FROM"][-1] :
    ]
    assert [rest for word, rest in last_stage if word == "COPY"] == ["--from=build /opt/comity /opt/comity"]
    outside = [rest for _, rest in read_instructions() if "ghcr.io" in rest]
    assert all(re.search(r":\d+\.\d+ ", rest) for rest in outside)


def test_dependencies_are_installed_at_their_pinned_versions() -> None:
    assert ("COPY", "scripts/tested_versions/comity.txt constraints.txt") in read_instructions()
    (install,) = (rest for word, rest in read_instructions() if word == "RUN" and "pip install" in rest)
    assert "--constraint constraints.txt" in install


def test_image_runs_as_numeric_non_root_user_with_state_in_volume() -> None:
    keywords = [word for word, _ in read_instructions()]
    assert get_last_instruction("USER") == f"{NOBODY}:{NOBODY}"
    assert "RUN" not in keywords[keywords.index("USER") :]
    volume = get_last_instruction("VOLUME")
    assert f"COMITY_HOME={volume}/home" in get_last_instruction("ENV")
    assert (
        f"chown {NOBODY}:{NOBODY} {volume}"
        in [rest for word, rest in read_instructions() if word == "RUN"][-1]
    )


def test_build_context_excludes_secrets_and_node_directories() -> None:
    ignored = [line for line in IGNORED.read_text().splitlines() if line and not line.startswith("#")]
    assert ignored[0] == "*"
    allowed_paths = {line[1:] for line in ignored if line.startswith("!")}
    copied = {
        source
        for word, rest in read_instructions()
        if word == "COPY" and not rest.startswith("--from")
        for source in rest.split()[:-1]
    }
    assert copied == allowed_paths
    assert all((ROOT / source).exists() for source in copied)
    assert not [rest for word, rest in read_instructions() if word in ("ARG", "ADD")]
    assert not re.search(
        r"token|secret|passw|BEGIN", FILE.read_text().replace("the reader's token", ""), re.IGNORECASE
    )


def parse_exec_form(instruction: str) -> list[str]:
    """The words of an exec form."""
    arguments = json.loads(get_last_instruction(instruction))
    assert all(isinstance(word, str) for word in arguments)
    return [str(word) for word in arguments]


def build_sandboxed_command(writable_dir: Path, arguments: list[str]) -> list[str]:
    """A command line that runs the words without root, in a world that is read-only but for one folder."""
    if os.geteuid() != 0:
        skip_or_fail_in_ci("a world that is read-only needs root to be made")
    unshare = require_tool("unshare", "util-linux")
    require_tool("setpriv", "util-linux")
    probe_result = subprocess.run([unshare, "-m", "true"], capture_output=True, text=True, check=False)
    if probe_result.returncode:
        skip_or_fail_in_ci(f"no mount namespace can be made here: {probe_result.stderr.strip()}")
    return [unshare, "-m", "sh", "-c", ENTER, "sh", str(writable_dir), sys.base_prefix, *arguments]


@pytest.mark.slow
def test_node_becomes_healthy_without_root_and_with_one_writable_directory(directory: Path) -> None:
    volume = directory / "volume"
    volume.mkdir()
    home = create_coalition(volume, (NORTH,))[NORTH]
    directory.chmod(0o755)
    for path in (volume, *volume.rglob("*")):
        shutil.chown(path, NOBODY, NOBODY)
    environment = build_clean_environment(
        COMITY_HOME=str(home.path), HOME=str(volume), PYTHONDONTWRITEBYTECODE="1"
    )
    environment["PATH"] = f"{Path(sys.executable).parent}:{environment['PATH']}"
    check = build_sandboxed_command(
        volume, ["sh", "-c", get_last_instruction("HEALTHCHECK").partition("CMD ")[2]]
    )

    def run_health_check() -> int:
        return subprocess.run(
            check, env=environment, capture_output=True, timeout=READY_S, check=False
        ).returncode

    def run_sandboxed(path: Path) -> int:
        line = build_sandboxed_command(volume, [sys.executable, "-c", f"open({str(path)!r}, 'w')"])
        return subprocess.run(line, env=environment, capture_output=True, check=False).returncode

    first = build_sandboxed_command(volume, ["sh", "-c", "comity --version"])
    if subprocess.run(first, env=environment, capture_output=True, check=False).returncode:
        skip_or_fail_in_ci("a user without rights does not reach this Python, or this folder")
    assert run_sandboxed(volume / "there") == 0
    assert run_sandboxed(directory / "elsewhere") != 0
    assert run_sandboxed(directory.with_name("cy-elsewhere")) != 0
    assert run_health_check() == 1
    arguments = [*parse_exec_form("ENTRYPOINT"), *parse_exec_form("CMD")]
    with subprocess.Popen(
        build_sandboxed_command(volume, arguments),
        env=environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    ) as process:
        try:
            assert process.stdout is not None
            assert select.select([process.stdout], [], [], READY_S)[0]
            assert "is ready" in process.stdout.readline()
            assert _read_status_field(process.pid, "Uid") == {f"{NOBODY}"}
            assert {int(mask, 16) for mask in _read_status_field(process.pid, "CapEff")} == {0}
            assert run_health_check() == 0
            process.terminate()
            assert process.wait(30) == 0
        finally:
            if process.poll() is None:
                process.kill()
    assert run_health_check() == 1
    assert NodeDirectory(home.path).path.stat().st_uid == NOBODY


def _read_status_field(process: int, name: str) -> set[str]:
    match = re.search(rf"^{name}:\t(.*)$", Path(f"/proc/{process}/status").read_text(), re.MULTILINE)
    assert match is not None
    return set(match[1].split())


def link_image_packages(prefix: Path) -> None:
    """Create a virtual environment that links only to the packages that the Dockerfile installs."""
    venv.create(prefix, symlinks=True)
    packages = Path(sysconfig.get_path("purelib", "venv", {"base": str(prefix)}))
    (extras,) = re.findall(r"'\.\[(.*)\]'", FILE.read_text())
    site_packages = Path(sysconfig.get_path("purelib"))
    distributions_by_name = {
        canonicalize_name(distribution.name): distribution
        for distribution in distributions(path=[str(site_packages)])
    }
    needed = brought(distributions_by_name.values(), extras.split(","))
    for entry in {file.parts[0] for name in needed for file in distributions_by_name[name].files or ()} - {
        ".."
    }:
        (packages / entry).symlink_to(site_packages / entry)
    program = prefix / "bin/comity"
    program.write_text(f"#!{prefix}/bin/python\nfrom comity.node.cli import main\nmain()\n")
    program.chmod(0o755)


@pytest.mark.slow
def test_commands_and_probes_work_with_only_the_images_user_and_packages(directory: Path) -> None:
    user = int(get_last_instruction("USER").partition(":")[0])
    if user in {entry.pw_uid for entry in pwd.getpwall()}:
        skip_or_fail_in_ci(f"user {user} has a passwd entry on this machine")
    volume = directory / "volume"
    prefix = directory / "opt"
    (init,) = (line for line in EXAMPLES if line.startswith("comity "))
    assert init.removeprefix("comity ") in (ROOT / "docs/node-reference.md").read_text()
    probes = {shlex.join(NODE[key]["exec"]["command"]) for key in NODE if key.endswith("Probe")}
    partners, workers, page = (f"127.0.0.1:{port}" for port in find_free_ports(3))
    settings = {
        "init": re.sub(r"\S+:4001", partners, init),
        "listen": {"workers": workers, "page": page},
        "start": [*parse_exec_form("ENTRYPOINT"), *parse_exec_form("CMD")],
        "probes": sorted({*probes, get_last_instruction("HEALTHCHECK").partition("CMD ")[2], RELEASED_PROBE}),
    }
    variables = get_last_instruction("ENV").replace(get_last_instruction("VOLUME"), str(volume)).split()
    script = ["python", str(ROOT / "tests/support/image_first_use.py"), json.dumps(settings)]
    workdir = get_last_instruction("WORKDIR").replace(get_last_instruction("VOLUME"), str(volume))
    command = build_sandboxed_command(
        volume, ["env", "-i", "-C", workdir, *variables, f"PATH={prefix}/bin", *script]
    )
    link_image_packages(prefix)
    directory.chmod(0o755)
    volume.mkdir()
    # This is how the kubelet prepares a new volume.
    shutil.chown(volume, 0, POD["securityContext"]["fsGroup"])
    volume.chmod(0o2770)
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr


# The manifest for Kubernetes


@pytest.mark.slow
def test_manifest_fields_match_kubernetes_api_schema() -> None:
    """The client's models are generated from the API's schema. They drop unknown fields, and require the others."""
    from kubernetes.client import ApiClient

    client = ApiClient()
    for manifest in (SET, *SERVICES):
        model = client._ApiClient__deserialize(manifest, f"V1{manifest['kind']}")
        assert client.sanitize_for_serialization(model) == manifest


def test_single_pod_mounts_volume_and_matches_image_settings() -> None:
    (claim,) = SET["spec"]["volumeClaimTemplates"]
    assert (SET["spec"]["replicas"], claim["spec"]["accessModes"]) == (1, ["ReadWriteOncePod"])
    assert get_last_instruction("USER") == "{runAsUser}:{runAsGroup}".format(**POD["securityContext"])
    assert (NODE["args"], NODE["image"]) == (parse_exec_form("CMD"), PREPARE["image"])
    for container in (PREPARE, NODE):
        assert container["volumeMounts"] == [
            {"name": claim["metadata"]["name"], "mountPath": get_last_instruction("VOLUME")}
        ]
    assert f" HOME={get_last_instruction('VOLUME')} " in get_last_instruction("ENV")


def test_services_target_ports_configured_in_examples() -> None:
    (init,) = (line for line in EXAMPLES if line.startswith("comity "))
    assert not find_usage_error(init)
    settings = "\n".join([f'member = "{NORTH}"', f'node = "spiffe://{NORTH}/node/n1"', *EXAMPLES[-3:]])
    config = parse_config(parse_toml(settings, CONFIG_BYTES_MAX, "node.toml"))
    arguments = shlex.split(init)
    listens = {"partners": arguments[arguments.index("--listen") + 1], "workers": config.workers_listen}
    assert listens == {port["name"]: f"0.0.0.0:{port['containerPort']}" for port in NODE["ports"]}
    for service in SERVICES:
        (port,) = service["spec"]["ports"]
        assert listens[port["targetPort"]] == f"0.0.0.0:{port['port']}"
        assert service["spec"]["selector"] == SET["spec"]["template"]["metadata"]["labels"]
    assert config.workers_names == (f"{SERVICES[0]['metadata']['name']}.default.svc",)
    (claim,) = SET["spec"]["volumeClaimTemplates"]
    volume_bytes = int(claim["spec"]["resources"]["requests"]["storage"].removesuffix("Gi")) * 2**30
    assert volume_bytes >= 2 * config.shares_bytes_max


@pytest.mark.slow
def test_pod_waits_for_node_directory_and_starts_despite_fs_group_permissions() -> None:
    with create_short_temp_dir() as directory:
        volume = directory / "volume"
        volume.mkdir()
        home = create_coalition(volume, (NORTH,))[NORTH]
        directory.chmod(0o755)
        # The kubelet does this for fsGroup. The root of the volume stays with root.
        for path in (volume, *volume.rglob("*")):
            shutil.chown(path, 0 if path == volume else NOBODY, POD["securityContext"]["fsGroup"])
            path.chmod(path.stat().st_mode | (0o2770 if path.is_dir() else 0o660))
        environment = build_clean_environment(
            COMITY_HOME=str(home.path), HOME=str(volume), PYTHONDONTWRITEBYTECODE="1"
        )
        environment["PATH"] = f"{Path(sys.executable).parent}:{environment['PATH']}"

        def start(arguments: list[str]) -> Any:
            return subprocess.Popen(
                build_sandboxed_command(volume, arguments), env=environment, stdout=subprocess.PIPE, text=True
            )

        def run_for_exit_code(arguments: list[str]) -> int:
            with start(arguments) as process:
                process.communicate(timeout=READY_S)
            return process.returncode

        (probe,) = {json.dumps(NODE[name]["exec"]["command"]) for name in ("startupProbe", "livenessProbe")}
        with start(PREPARE["command"]) as waiting:
            try:
                assert "The node starts when" in waiting.stdout.readline()
                assert run_for_exit_code(json.loads(probe)) != 0
                assert waiting.poll() is None
                assert run_for_exit_code(["sh", "-c", "touch ~/start"]) == 0
                assert waiting.wait(READY_S) == 0
            finally:
                waiting.kill()
        with start([*parse_exec_form("ENTRYPOINT"), *NODE["args"]]) as node:
            try:
                assert select.select([node.stdout], [], [], READY_S)[0]
                assert "is ready" in node.stdout.readline()
                assert run_for_exit_code(json.loads(probe)) == 0
                node.terminate()
                assert node.wait(POD["terminationGracePeriodSeconds"]) == 0
            finally:
                node.kill()
