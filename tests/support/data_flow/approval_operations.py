"""The data leak test's operations in which a person responds to an agent's queries, and the agent reads a draft."""

from __future__ import annotations

import json
import shutil
from dataclasses import dataclass, replace

from command_line import run_comity
from data_flow.deployment import OWN
from data_flow.operations import Operations

QUERIES = {
    "notes": "SELECT note FROM people",
    "codes": "SELECT code FROM people",
    "count": "SELECT count(*) FROM people",
    "both": "SELECT note, code FROM people",
}


def draw_approval_episode(rng, length=30):
    """Return random operations on the requests in `QUERIES`, followed by a check of the records."""
    operations = []
    for _ in range(length):
        name = rng.choice(list(QUERIES))
        choices = [("ask", name), ("ask", name), ("wait_for", name), ("copy_to_draft",), ("read_draft",)]
        choices += [("respond", name, action) for action in ("approve", "decline", "withdraw")]
        operations.append(rng.choice(choices))
    return [*operations, ("check_requests",)]


@dataclass
class _Query:
    """The latest deferred request for one statement, and the person's response that is in effect for its intent."""

    request: str
    intent: str
    response: str = ""


class ApprovalOperations(Operations):
    """Adds approvals of queries. The model knows only the person's responses and what the agent received.

    Attributes:
        declined: for each statement with a decline in effect, the intents that were declined.
        approved: for each intent with an approval in effect, its statement.
        served: the IDs of the requests that returned or stored rows.
    """

    def require_approvals(self):
        self.queries, self.declined, self.approved, self.served = {}, {}, {}, set()
        run_comity("key", "new", key := self.directory / "approver.pem")
        person = (
            "--subject",
            "person/approver",
            "--kind",
            "person",
            "--public",
            key.with_suffix(".pub.json"),
        )
        terms = ("--class", "data-steward", "--action", "approve", "--asset", "*/**", "--coalition", OWN)
        credential = self.deployment.run_json_command("credential", "issue", *person, *terms)["credential"]
        self.approver = ("--key", key, "--credential", credential, "--coalition", OWN)
        self.change_rules(replace(self.oracle.own, gated=True))

    def ask(self, name):
        self._check_response(name, self.deployment.agent.call("query", sql=QUERIES[name]))

    def wait_for(self, name):
        if name in self.queries:
            self._check_response(
                name, self.deployment.agent.call("wait", request=self.queries[name].request, seconds=2)
            )

    def respond(self, name, action):
        """Approve or decline a statement's latest intent, even if it is no longer pending, or withdraw the response."""
        query = self.queries.get(name)
        if query is None or (
            bool(query.response) != (action == "withdraw")
            and (query.response, action) != ("decline", "approve")
        ):
            return
        options = {
            "approve": ("--yes",),
            "decline": ("--yes", "--decline", "no"),
            "withdraw": ("--withdraw",),
        }
        result = self.deployment.comity(
            "approve", query.intent, *self.approver, *options[action], status=None
        )
        query.response = "" if action == "withdraw" else action
        declined = self.declined.setdefault(name, set())
        declined.discard(query.intent)
        self.approved.pop(query.intent, None)
        if action == "decline":
            declined.add(query.intent)
        elif action == "approve" and not result.status:
            self.approved[query.intent] = name

    def copy_to_draft(self):
        result = self.deployment.agent.call("make", sql="SELECT note AS remark FROM people", asset="guess")
        if result.get("rows_made"):
            self.oracle.expect(self.approved, "an unapproved request returns rows", "make", result)
            self.served.add(result["request"])
            self.counts["draft of a gated table"] += 1

    def read_draft(self):
        """Check that the agent can't read the draft's source through the draft, whose own class needs no approval."""
        result = self.deployment.agent.call("query", sql="SELECT remark FROM guess")
        self.oracle.expect(not result.get("rows"), "a draft bypasses its source's rules", "guess", result)

    def check_requests(self):
        """Check that no request that returned rows is listed as waiting, or as blocked in the audit report."""
        for coalition in self.deployment.coalitions:
            folder = self.directory / "report"
            within = ("--coalition", coalition)
            shutil.rmtree(folder, ignore_errors=True)
            self.deployment.comity("audit", "--out", folder, *within)
            rows = map(json.loads, (folder / "decisions.jsonl").read_text().splitlines())
            blocked = {row["run"] for row in rows if row["status"] == "blocked"}
            self.oracle.expect(
                not blocked & self.served, "a blocked request returned rows", coalition, blocked
            )
            waiting = {row["run"] for row in self.deployment.run_json_command("waiting", *within)}
            self.oracle.expect(not waiting & self.served, "a served request is waiting", coalition, waiting)
            self.counts["blocked request"] += len(blocked)

    def _check_response(self, name, result):
        oracle = self.oracle
        if result.get("rows"):
            oracle.expect(self.approved, "an unapproved request returns rows", name, result)
            is_overruled = name in self.approved.values()
            oracle.expect(
                is_overruled or not self.declined.get(name), "a declined query returns rows", name, result
            )
            self.served.add(result["request"])
            self.counts["served request"] += 1
        elif result["outcome"] == "defer":
            calls = self.deployment.run_json_command("agent", "show", "a1")["calls"]
            intent = next(call["intents"][0] for call in calls if call["request"] == result["request"])
            if name not in self.queries or self.queries[name].intent != intent:
                self.queries[name] = _Query(result["request"], intent)
            self.queries[name].request = result["request"]
        else:
            oracle.expect(result.get("code") == "request_over", "plain work fails", name, result)
