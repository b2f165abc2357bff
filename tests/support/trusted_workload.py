"""Trusts a workload with `comity worker trust`, and provides the environments of its runs and its launcher."""

from comity.node.client import NodeClient, read_worker_access
from command_line import run_comity
from released_pipeline import override_environment

RUNS = "runs"
LAUNCHER = "launcher"


class TrustedWorkload:
    """The workload `prod` on the node in `home`. Its tokens are files, as they are in a pod."""

    def __init__(self, home, issuer, *options, asset="**"):
        terms = ("--issuer", issuer.url, "--subject", RUNS, "--launcher", LAUNCHER, "--asset", asset)
        self._trusted = run_comity("worker", "trust", "prod", *terms, *options, "--home", home, "--json").json
        self._home = home
        self.issuer = issuer
        self.rotate_tokens()

    def rotate_tokens(self):
        for subject in (RUNS, LAUNCHER):
            self.get_token_file(subject).write_text(self.issuer.issue(subject, self._trusted["audience"]))

    def get_token_file(self, subject=RUNS):
        return self._home.with_name(f"{self._home.name}-{subject}.token")

    def build_variables(self, subject=RUNS):
        return self._trusted["variables"] | {"COMITY_TOKEN": f"file:{self.get_token_file(subject)}"}

    def act_as(self, subject=RUNS):
        """Return a context manager in which this process has the environment of the workload or its launcher."""
        return override_environment(self.build_variables(subject))

    def create_client(self, subject=RUNS):
        return NodeClient.from_worker_access(read_worker_access(self.build_variables(subject)))
