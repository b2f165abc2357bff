"""The doctor's checks of the running node: epoch, peers, quorum, witnesses, credentials, consents, assets, exports.

The first check is whether the node answers.
"""

from __future__ import annotations

import base64
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final

from comity.attestation.authority.signing import key_id
from comity.node.client import NodeClient, NodeError, NodeNotRunningError
from comity.node.client.governance_forms import DecisionTrialForm, DraftForm
from comity.node.client.node_errors import NodeStartingError
from comity.node.client.problems import first_of
from comity.node.clock import HOUR_S
from comity.node.coalition.coalition_file import read_coalition
from comity.node.coalition.founding import epoch_of
from comity.node.home.home import NODE_KEY
from comity.node.host.process_lock import has_process
from comity.node.maintenance.doctor_findings import DoctorFinding, Examination, not_tried, ok, warning, wrong
from comity.node.maintenance.doctor_machine import is_set_back, newest_epoch
from comity.node.messages.escaping import word
from comity.protocol.errors import ConfigError
from comity.protocol.limits import INT_MAX
from comity.protocol.writing.identifiers import PRODUCTION, sha256
from comity.protocol.writing.spelling import AssetName
from comity.protocol.writing.toml_values import date_of

TIMEOUT_S: Final = 10.0
"""A node that needs more seconds to report its state is too busy to be of use."""
SLOW_S: Final = 2
"""A node on the same machine answers within milliseconds."""
UNWITNESSED_S_MAX: Final = HOUR_S
"""Witnesses cosign within two minutes. An hour leaves room for their maintenance. The shipped alert waits as long."""
_ROUTES: Final[dict[str, Callable[[NodeClient], Any]]] = {
    "coalition": NodeClient.coalition,
    "credentials": NodeClient.credentials,
    "waiting": NodeClient.waiting,
    "owner_policies": NodeClient.owner_policies,
}
_DOWN: Final = "it needs a running node"
_SILENT: Final = "the node runs, and does not answer"


def _client(examined: Examination) -> NodeClient:
    home = examined.home
    coalition = read_coalition(home.coalition).coalition if home.has_several else None
    return NodeClient.of_home(home.path, "reader", TIMEOUT_S).within((coalition or b"").hex())


def answering(examined: Examination) -> list[DoctorFinding]:
    """Check that the node answers on its socket, and keep its answers for other checks."""
    examined.is_up = has_process(examined.home.path)
    began = examined.clock.now()
    try:
        client = _client(examined)
        reported = client.status()
        answered = examined.clock.now()
        examined.asked = began, answered
        # If an answer is missing, the checks that need the node are not tried.
        examined.answers |= {"status": reported} | {name: ask(client) for name, ask in _ROUTES.items()}
    except NodeStartingError as exc:
        return [warning("node", exc.message, "comity node status --until quorum")]
    except NodeNotRunningError:
        left = "; its next start removes the old socket" if examined.home.socket.exists() else ""
        text = f"no node runs here{left}. If it is a service or a container, start that. Otherwise run this"
        return [warning("node", text, examined.start)]
    except NodeError as exc:
        examined.is_up = True
        return [wrong("node", f"{exc.message} [{exc.code}]", f"comity cause {exc.code}")]
    except ConfigError as exc:
        return [wrong("node", exc, examined.start)]
    status = examined.answers["status"]
    if answered - began > SLOW_S:
        what = f"it took {answered - began} s to answer, because it or this machine is busy"
        return [warning("node", what, "uptime")]
    if not status["governance_complete"]:
        what = "it runs, but the coalition's taxonomy or policies have not arrived, so it cannot vote"
        return [warning("node", what, "comity node status --until quorum")]
    if (own_log := status.get("log")) and own_log["set_back"]:
        return [warning("node", "it runs, and does not vote")]
    if not status["votes"]:
        what = "it runs, and does not vote yet: it reads the records of other members first"
        return [warning("node", what, "comity node status --until quorum")]
    return [ok("node", f"it has run since {date_of(status['started'])}, and votes")]


def epoch(examined: Examination) -> list[DoctorFinding]:
    """Check that the coalition file has the epoch that the node decides by."""
    file = examined.file
    if file is None or file.coalition is None:
        return [not_tried("epoch", "it needs a founded coalition")]
    newest = file.epochs[-1]
    number = len(file.epochs) - 1
    if examined.runs:
        status = examined.answers["status"]
        held, held_id = int(status["epoch"]), str(examined.answers["coalition"]["epoch_id"])
        if status["coalition"] != file.coalition.hex():
            return [wrong("epoch", "the node and the file belong to different coalitions", examined.join)]
    elif examined.is_up:
        return [not_tried("epoch", _SILENT)]
    else:
        path = examined.store
        stored = newest_epoch(path, file.coalition) if path is not None and path.exists() else None
        if stored is None:
            return [not_tried("epoch", "the store holds none yet, or cannot be read")]
        held, held_id = stored[0], stored[1].hex()
    if held == number and held_id != newest.id.hex():
        text = f"file and node know two different epochs {number}: one of them was tampered with"
        return [wrong("epoch", text, "comity coalition show --full")]
    if held < number:
        text = f"the file is at epoch {number}, the node at {held}: it takes the newer one when it starts"
        return [warning("epoch", text, examined.start)]
    if held > number:
        text = f"the node is at epoch {held}, the file at {number}: the node writes the file within a minute"
        command = "" if examined.runs else examined.start
        return [warning("epoch", text if examined.runs else f"{text} of its start", command)]
    return [ok("epoch", f"file and {'node' if examined.runs else 'store'} are at epoch {number}")]


def peers(examined: Examination) -> Iterator[DoctorFinding]:
    """Say for each other member whether it is reachable, since when, and at which addresses it is dialled."""
    if not examined.runs:
        yield not_tried("peer", _DOWN)
        return
    addresses = {
        member["member"]: [address for node in member["nodes"] for address in node["addresses"]]
        for member in examined.answers["coalition"]["members"]
    }
    for member in examined.answers["status"]["members"]:
        if "two_histories" in (proved := member["misbehaviour"]):
            export = f"comity lineage export {proved['proofs'][0]['id'][:16]} --out proof.bundle"
            yield warning("peer", proved["two_histories"], export, about=member["member"])
        if member["self"] and not member["problem"]:
            continue
        name, since = member["member"], member["since"]
        if member["problem"]:
            command = member["cure"] or ("" if member["self"] else "comity node status")
            yield warning("peer", member["problem"], command, about=name)
            continue
        if member["connected"]:
            through = f", through the relay {member['relay']}" if member.get("relay") else ""
            yield ok("peer", f"reachable since {date_of(since)}{through}", name)
            continue
        when = f"unreachable since {date_of(since)}" if since else "unreachable since this node started"
        dialled = [] if member.get("dials_out") else addresses.get(name, [])
        where = f"; its address is {', '.join(dialled)}" if dialled else "; it only dials out"
        yield warning("peer", when + where, "comity node status", about=name)
    status = examined.answers["status"]
    # If a decision needs every member anyway, a single relay adds no risk.
    is_sound = status["reachable"] == status["quorum"] == len(status["members"]) and not status.get(
        "cannot_meet"
    )
    for sentence in status.get("meeting", ()):
        yield ok("peer", sentence) if is_sound else warning("peer", sentence, "comity node status")


def quorum(examined: Examination) -> list[DoctorFinding]:
    """Check that enough members are reachable to decide something."""
    if not examined.runs:
        return [not_tried("quorum", _DOWN)]
    status = examined.answers["status"]
    counted = (
        f"{status['reachable']} of {len(status['members'])} members reachable;"
        f" votes that decide: {status['quorum']}"
    )
    if status["quorum_reachable"]:
        return [ok("quorum", counted)]
    if status.get("undecidable"):
        apart = f"{counted}: nothing can be decided. No decision is possible: {status['undecidable']}"
        return [wrong("quorum", apart, "comity node status --until quorum")]
    if not any(member["self"] for member in status["members"]):
        return [not_tried("quorum", "this organization is not a member, and takes part in no decision")]
    text = f"{counted}: nothing can be decided"
    if status["reachable"] >= status["quorum"]:
        text += ", because the votes of some members do not count"
    return [wrong("quorum", text, "comity node status --until quorum")]


def witnessed(examined: Examination) -> Iterator[DoctorFinding]:
    """Check that the disk was not set back, and say how far the node's log is witnessed."""
    log = examined.answers.get("status", {}).get("log")
    path, key = examined.store, examined.keys.get(NODE_KEY)
    if log["set_back"] if log else not examined.is_up and path and key and is_set_back(path, key_id(key)):
        text = (
            "the disk was set back, or the store was changed. The node signs nothing until it has a new key"
        )
        yield wrong(
            "log", text, f"stop the node, then: {examined.renew}" if examined.is_up else examined.renew
        )
        return
    if not log:
        yield not_tried("log", "the node reports no log" if examined.runs else _DOWN)
        return
    text = log["summary"]
    if not log["witnesses"]:
        helps = "keep each report for `comity verify --after`, or name a witness under [witness] in node.toml"
        yield ok("log", f"{text}. To show that no record was removed, {helps}")
    elif 0 < log["unwitnessed_since"] < examined.clock.now() - UNWITNESSED_S_MAX:
        yield warning("log", text, "comity node status")
    else:
        yield ok("log", text)
    for witness in log["witnesses"]:
        if witness["problem"]:
            text = (
                f"this witness has cosigned {witness['size']} of {log['size']} records: {witness['problem']}"
            )
            yield warning("log", text, "comity node status --json", about=witness["witness"])


def credentials(examined: Examination) -> Iterator[DoctorFinding]:
    """Warn of credentials with unknown classes, and of a missing one for automation. The health has their ends."""
    if not examined.runs:
        yield not_tried("credentials", _DOWN)
        return
    member = examined.answers["status"]["member"]
    own = [row for row in examined.answers["credentials"] if row["member"] == member]
    held = [row for row in own if row["state"] == "in force"]
    # Only the newest credential of a subject, kind and realm is checked: it replaces the older ones.
    newest: dict[tuple[str, str, str], Any] = {}
    for row in sorted(held, key=lambda row: row["not_after"]):
        newest[row["subject"], row["subject_kind"], _realm(row)] = row
    unknown = sorted({name for row in newest.values() for name in row["classes_unknown"]})
    if unknown:
        text = f"the taxonomy in force does not have {', '.join(unknown)}: requests that rely on that are refused"
        yield warning("credentials", text, "comity coalition show")
    # If an organization never had a credential for production, its automation works in previews
    # (node/facts/automation_credentials.py).
    automation = [row for row in own if row["subject_kind"] == "automation"]
    for_production = [row for row in automation if _realm(row) == PRODUCTION]
    problems = examined.answers["status"].get("problems", ())
    if any(problem["check"] == "credentials" and problem["verdict"] == "wrong" for problem in problems):
        return
    if not any(row in held for row in for_production or automation):
        where = " in production" if for_production else ""
        command = "comity credential issue --kind automation --node-key --subject SUBJECT --class CLASS"
        text = f"there is none for automation{where}: runs without a launch ticket cannot be decided"
        yield warning("credentials", text, command)
    elif not unknown:
        yield ok("credentials", f"{len(newest)} in force, none of which needs renewal")


def _realm(credential: Any) -> str:
    """Return the realm in which the node uses a credential: production if the credential covers it."""
    realms: list[str] = credential["realms"]
    return PRODUCTION if PRODUCTION in realms else realms[0]


def owner_policy(examined: Examination) -> Iterator[DoctorFinding]:
    """Check that the organization's owner policy names existing data classes."""
    if not examined.runs:
        yield not_tried("owner_policy", _DOWN)
        return
    member = examined.answers["status"]["member"]
    publish = "comity owner-policy publish --consent CONSENT"
    own = next((row for row in examined.answers["owner_policies"] if row["member"] == member), None)
    if own is None:
        yield ok("owner_policy", "there is none: this organization is asked by its vote each time")
        return
    if own["classes_unknown"]:
        text = (
            f"it names {', '.join(own['classes_unknown'])}, and no policy in force gives an asset that class"
        )
        yield warning("owner_policy", text, publish)
    else:
        yield ok("owner_policy", "every class that it consents for exists")


def ends(examined: Examination) -> list[DoctorFinding]:
    """The node's health replaces this finding if an offer, a waiver, an agreement or a code review ends."""
    return [
        ok("ends", "no offer, waiver, agreement or review needs renewal")
        if examined.runs
        else not_tried("ends", _DOWN)
    ]


def outdated(examined: Examination) -> Iterator[DoctorFinding]:
    """Name the assets that were made or copied under an earlier policy, and that the present one does not allow."""
    if not examined.runs or examined.file is None:
        return
    wanted = epoch_of(examined.file.epochs[-1]).policies
    bodies = {sha256(r.body_bytes): r.body_bytes for r in examined.file.of_kind("policy") if r.body_bytes}
    draft = DraftForm([base64.b64encode(bodies[digest]).decode() for digest in wanted if digest in bodies])
    try:
        client = _client(examined)
        # No decision is that new, so none is judged again.
        versions = client.try_decisions(DecisionTrialForm(draft, INT_MAX)).outdated
    except (NodeError, ConfigError) as exc:
        yield not_tried(
            "policies", f"the assets that were written under an earlier policy are not known: {exc}"
        )
        return
    for version in versions:
        if version.columns:
            text = (
                "it was written under an earlier policy, and holds columns that the policy in force withholds: "
                f"{', '.join(version.columns)}. Copies at partners hold them, too, until you materialize it again"
            )
            name = word(AssetName.of_id(version.asset).path)
            command = f"dagster asset materialize -f definitions.py --select {name}"
            made_by = command if version.orchestrator == "dagster" else ""
            yield warning("policies", text, made_by, about=version.asset)
        if version.members:
            text = (
                f"{', '.join(version.members)} can read a copy, and the policy in force does not allow that"
            )
            yield warning("published", f"{text}: remove the copy", about=version.asset)


def exports(examined: Examination) -> Iterator[DoctorFinding]:
    """Name the closed exports with undecided columns, and the assets with personal columns that nothing reads."""
    if not examined.runs:
        yield not_tried("exports", _DOWN)
        return
    try:
        listed = _client(examined).exports()
    except NodeError as exc:
        yield not_tried("exports", f"the exports are not known: {exc}")
        return
    review = f"{listed.review} --home {examined.home.word}"
    closed = (export for export in listed.exports if export.kind != "open")
    if undecided := [export.asset for export in closed if export.is_undecided]:
        yield warning("exports", f"not all columns are decided in {_assets(undecided)}", review)
    if listed.unclassified:
        yield warning(
            "exports", f"these unclassified assets may be exports: {_assets(listed.unclassified)}", review
        )
    if listed.unread:
        # Most of these are reports for the organization itself.
        text = f"assets with personal columns that no governed step reads: {_assets(listed.unread)}"
        yield ok("exports", f'{text}. If others get one, write data_class = "outgoing" in its entry')


def _assets(ids: Iterable[str]) -> str:
    return first_of([AssetName.of_id(asset).written_path for asset in ids])


CHECKS: Final = (epoch, peers, quorum, witnessed, credentials, owner_policy, ends, outdated, exports)
