"""Tests four organizations behind firewalls, with one open port, an HTTP proxy, and a P-256 key in an HSM."""

import json
import shlex
import subprocess
import sys
import tomllib

import pytest

from comity_process import DEVNULL, PIPE, ComityProcess
from firewalls import IsolatedNetwork
from in_process_nodes import build_clean_environment, create_short_temp_dir
from softhsm import make_token
from tinyproxy import PASSWORD, USER, build_tinyproxy_command
from waiting import PollTimer

pytestmark = pytest.mark.slow

WITHIN_S = 180.0
PORT = 4001
PROXY_PORT = 3128
INTENT = """\
step = "visits"
purpose = "research"
[outputs.t]
asset = "visits"
file = "visits.csv"
format = "csv"
"""
POLICY = """\
rules = "study.cedar"
[[assets]]
pattern = "*/visits"
data_class = "shared"
columns = { ward = "place", days = "plain" }
[[purposes]]
name = "research"
"""
RULES = """\
@id("base") permit(principal, action == Action::"materialize", resource is Asset);
@id("columns") permit(principal, action == Action::"include", resource is Column);
@id("no-places") @mode("restrict") @reason("place")
forbid(principal, action == Action::"include", resource is Column) when { resource.column_class == "place" };
"""
WRITE = """sh -c 'printf "ward,days\\n7,3\\n" >"$COMITY_OUTPUT_T"'"""
CONNECT = "import socket, sys; socket.create_connection((sys.argv[1], int(sys.argv[2])), 1)"


class Site:
    """An organization, whose commands all run on its host."""

    def __init__(self, network, directory, name, **variables):
        self.network = network
        self.host = network.add_host()
        self.member = f"{name}.example"
        self.folder = directory / name
        self.folder.mkdir()
        proxies = dict.fromkeys(("HTTPS_PROXY", "https_proxy", "NO_PROXY", "no_proxy"), "")
        self.variables = {k: v for k, v in build_clean_environment().items() if k not in proxies}
        self.variables |= {"COMITY_HOME": str(self.folder / "node"), "COLUMNS": "300", **variables}

    def spawn(self, command, stderr=PIPE):
        process = ComityProcess(
            shlex.split(command),
            self.variables,
            stdin=DEVNULL,
            stdout=PIPE,
            stderr=stderr,
            folder=self.folder,
            network=self.host.network,
        )
        self.network.enter_context(process)
        self.network.callback(process.kill)
        return process

    def type(self, command, status=0):
        return wait_for_output(self.spawn(command), status)

    def start(self):
        with (self.folder / "node.log").open("a") as log:
            self.node = self.spawn("node start", log.fileno())
        assert "is ready" in self.node.stdout.readline(), (self.folder / "node.log").read_text()

    def wait_until(self, command, condition):
        wait = PollTimer(WITHIN_S)
        while not condition(output := json.loads(self.type(f"{command} --json"))):
            wait.pause(output)
        return output

    def open_proposal(self):
        (proposal,) = self.wait_until(
            "coalition proposals --coalition study", lambda proposals: proposals and proposals[0]["yours"]
        )
        return proposal["draft"][:16]

    @property
    def key(self):
        return tomllib.loads((self.folder / "node/card.toml").read_text())["organization_key"]["public"]

    def can_reach(self, other, port):
        command = self.host.wrap_command(sys.executable, "-S", "-c", CONNECT, other.host.address, str(port))
        return subprocess.run(command, capture_output=True, check=False).returncode == 0


def wait_for_output(process, status=0):
    output, errors = process.communicate(timeout=WITHIN_S)
    assert process.wait() == status, output + errors
    return output + errors if status else output


def admit(inviter, invitee, others, options):
    """One command at each organization. Only the code and the digits of keys pass between them."""
    invite_process = inviter.spawn(f"coalition invite {options} --expect-key {invitee.key} --json")
    invitation = json.loads(invite_process.stdout.readline())
    assert "code" in invitation, invitation
    join_process = invitee.spawn(
        f"coalition join {invitation['code']} --expect-key {inviter.key} --automation data-steward"
    )
    wait_for_output(invite_process)
    for member in others:
        member.open_proposal()
        sign = f"coalition sign {invitee.member}"
        assert "--expect-key" in member.type(sign, status=2)
        assert "does not match --expect-key" in member.type(f"{sign} --expect-key {inviter.key}", status=2)
        member.type(f"{sign} --expect-key {invitee.key[:32]}")
    wait_for_output(join_process)
    for site in (inviter, invitee, *others):
        site.type(f"node status --coalition study --until all --within {WITHIN_S:.0f}")


def get_relays(status):
    return {peer["member"]: peer["relay"] for peer in status["members"] if peer.get("relay")}


def run_step(site):
    (site.folder / "visits.toml").write_text(INTENT)
    site.type(f"exec --intent visits.toml --wait {WITHIN_S:.0f} -- {WRITE}")
    return (site.folder / "visits.csv").read_text().replace('"', "").split()


def test_four_organizations_can_operate_coalition_with_one_open_port():
    with create_short_temp_dir() as directory, IsolatedNetwork() as network:
        proxy = f"http://{USER}:{PASSWORD}@{network.bridge.address}:{PROXY_PORT}"
        command = build_tinyproxy_command(
            directory, PROXY_PORT, listen=network.bridge.address, connect_ports=[PORT]
        )
        network.start(network.bridge.wrap_command(*command), "Accepting connections")
        token, variables = make_token(directory / "hsm", "p256")
        institute = Site(network, directory, "institute")
        registry = Site(network, directory, "registry")
        north = Site(network, directory, "north", **variables)
        south = Site(network, directory, "south", HTTPS_PROXY=proxy)
        sites = (institute, north, south, registry)
        institute.host.enable_firewall(port=PORT)
        north.host.enable_firewall()
        south.host.enable_firewall(only_to=network.bridge)
        registry.host.enable_firewall()

        institute.type(f"init {institute.member} --open --address {institute.host.address}:{PORT}")
        north.type(f"init {north.member} --open --address none --organization-key '{token}'")
        south.type(f"init {south.member} --open")
        # It listens and has an address, and its firewall drops each packet to it.
        registry.type(f"init {registry.member} --open --address {registry.host.address}:{PORT}")
        for site in sites:
            site.start()
        assert north.can_reach(institute, PORT)
        assert not south.can_reach(institute, PORT)
        assert not institute.can_reach(registry, PORT)

        admit(institute, north, [], "--name study --asset visits --open --automation data-steward")
        admit(north, south, [institute], "--coalition study")
        admit(institute, registry, [north, south], "--coalition study")
        # South may learn of the last member later than the others.
        expected_relays = {north.member: institute.member, registry.member: institute.member}
        south.wait_until(
            "node status --coalition study", lambda status: get_relays(status) == expected_relays
        )
        assert f"depends on {institute.member}" in south.type("node status --coalition study")
        assert run_step(south) == ["ward,days", "7,3"]

        (north.folder / "study.toml").write_text(POLICY)
        (north.folder / "study.cedar").write_text(RULES)
        north.type("policy publish study.toml --coalition study --out next.toml --accept-loss")
        north.type("coalition propose next.toml")
        for site in (institute, south, registry):
            draft = site.open_proposal()
            site.type(f"coalition sign {draft} --accept-loss")
        for site in sites:
            site.wait_until("coalition show --coalition study", lambda coalition: coalition["epoch"] == 3)
        assert run_step(north) == ["days", "3"]

        north.type(f"lineage export visits --coalition study --out {directory}/visits.bundle")
        registry.type(f"coalition roots --coalition study --out {directory}/roots.toml")
        assert 'suite = "p256"' in (north.folder / "node/card.toml").read_text()
        stranger = Site(network, directory, "stranger")
        assert "Level: re-judged" in stranger.type(
            f"verify {directory}/visits.bundle --roots {directory}/roots.toml --verbose"
        )

        assert not (north.folder / "node/keys/organization.pem").exists()
        for site, secret in ((north, variables["COMITY_PIN"]), (south, PASSWORD)):
            files = [path for path in site.folder.rglob("*") if path.is_file()]
            assert [path for path in files if secret.encode() in path.read_bytes()] == []
