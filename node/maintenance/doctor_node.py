"""The doctor's checks of a running node.

The first check is whether the node responds. The others cover its epoch, peers, quorum, witnesses, credentials,
consents, assets, and exports.
"""

from __future__ import annotations

import base64
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from comity.attestation.authority.signing import compute_key_id
from comity.libraries.os_utils.process_lock import is_node_process_running
from comity.node.client import NodeClient, NodeError, NodeNotRunningError
from comity.node.client.export_responses import ExportsResponse
from comity.node.client.governance_schemas import DecisionTrialRequest, DraftPolicies
from comity.node.client.local_node import RULES_FOLDER
from comity.node.client.node_errors import NodeStartingError
from comity.node.client.problems import format_truncated_list
from comity.node.client.recipient_client import fetch_recipients
from comity.node.client.recipient_schemas import RECIPIENTS_FILE
from comity.node.client.share_client import list_shares
from comity.node.client.workload_schemas import parse_workload_name
from comity.node.clock import HOUR_S
from comity.node.coalition.coalition_file import read_coalition_file
from comity.node.coalition.epoch_signing import decode_epoch
from comity.node.coalition.recipients_file import read_recipients
from comity.node.maintenance.doctor_findings import (
    DoctorContext,
    DoctorFinding,
    build_error_finding,
    build_ok_finding,
    build_skipped_finding,
    build_warning_finding,
)
from comity.node.maintenance.doctor_machine import is_store_reverted, read_latest_epoch
from comity.node.messages.escaping import quote_for_shell
from comity.node.node_dir.node_directory import NODE_KEY
from comity.protocol.errors import ConfigError
from comity.protocol.limits import INT_MAX
from comity.protocol.serialization.identifiers import PRODUCTION, sha256
from comity.protocol.serialization.name_escaping import AssetName
from comity.protocol.serialization.toml_values import format_utc_timestamp

TIMEOUT_S: Final = 10.0
"""A node that takes longer than this to report its status is too busy to be useful."""
SLOW_RESPONSE_S: Final = 2
"""A response that takes longer than this triggers a warning. A node on the same machine normally responds within
milliseconds.
"""
UNWITNESSED_S_MAX: Final = HOUR_S
"""How long the log may go without a witness's cosignature. Witnesses normally cosign within two minutes, and an hour
leaves room for their maintenance. The bundled alert rule waits equally long.
"""
_ROUTES: Final[dict[str, Callable[[NodeClient], Any]]] = {
    "coalition": NodeClient.get_coalition,
    "credentials": NodeClient.list_credentials,
    "waiting": NodeClient.list_waiting_intents,
    "owner_policies": NodeClient.list_owner_policies,
}
_NODE_REQUIRED_MESSAGE: Final = "Requires a running node."
_NOT_RESPONDING_MESSAGE: Final = "The node is running but not responding."


def _create_client(context: DoctorContext) -> NodeClient:
    home = context.home
    coalition = read_coalition_file(home.coalition).coalition if home.has_multiple_coalitions else None
    return NodeClient.from_directory(home.path, "reader", TIMEOUT_S).with_coalition((coalition or b"").hex())


def check_node_responds(context: DoctorContext) -> list[DoctorFinding]:
    """Check that the node responds on its socket, and save its responses for the other checks."""
    context.is_up = is_node_process_running(context.home.path)
    sent_at = context.clock.now()
    try:
        client = _create_client(context)
        initial_status = client.get_status()
        received_at = context.clock.now()
        context.status_request_times = sent_at, received_at
        # Save all responses or none, so that if one fails, the checks that need the node are skipped.
        context.responses |= {"status": initial_status} | {
            name: fetch(client) for name, fetch in _ROUTES.items()
        }
    except NodeStartingError as exc:
        return [build_warning_finding("node", exc.message, "comity node status --until quorum")]
    except NodeNotRunningError:
        stale_socket_text = (
            " (its stale socket will be removed at the next start)" if context.home.socket.exists() else ""
        )
        text = (
            f"The node is not running{stale_socket_text}. If it is managed as a service or container,"
            " start it that way."
            " Otherwise, run:"
        )
        return [build_warning_finding("node", text, context.start_command)]
    except NodeError as exc:
        context.is_up = True
        return [build_error_finding("node", f"{exc.message} [{exc.code}]", f"comity cause {exc.code}")]
    except ConfigError as exc:
        return [build_error_finding("node", exc, context.start_command)]
    status = context.responses["status"]
    if received_at - sent_at > SLOW_RESPONSE_S:
        message = (
            f"The node took {received_at - sent_at} seconds to respond. Either the node or this machine is under"
            " heavy load."
        )
        return [build_warning_finding("node", message, "uptime")]
    if not status["governance_complete"]:
        message = (
            "The node is running, but it can't vote until it has received the coalition's taxonomy and"
            " policies."
        )
        return [build_warning_finding("node", message, "comity node status --until quorum")]
    if (own_log := status.get("log")) and own_log["set_back"]:
        return [build_warning_finding("node", "The node is running but not voting.")]
    if not status["votes"] and len(status["members"]) == 1:
        message = "The node has just started, and will be ready in a few seconds."
        return [build_warning_finding("node", message, "comity node status")]
    if not status["votes"]:
        message = (
            "The node is running. It will start voting once it has caught up on the other members' records."
        )
        return [build_warning_finding("node", message, "comity node status --until quorum")]
    return [
        build_ok_finding(
            "node",
            f"The node has been running since {format_utc_timestamp(status['started'])} and is voting.",
        )
    ]


def check_epoch(context: DoctorContext) -> list[DoctorFinding]:
    """Check that the coalition file has the same latest epoch as the node."""
    file = context.file
    if file is None or file.coalition is None:
        return [build_skipped_finding("epoch", "Requires an established coalition.")]
    newest = file.epochs[-1]
    number = len(file.epochs) - 1
    if context.is_responding:
        status = context.responses["status"]
        node_epoch = int(status["epoch"])
        node_epoch_id = str(context.responses["coalition"]["epoch_id"])
        if status["coalition"] != file.coalition.hex():
            return [
                build_error_finding(
                    "epoch",
                    "The running node and the coalition file belong to different coalitions.",
                    context.join_command,
                )
            ]
    elif context.is_up:
        return [build_skipped_finding("epoch", _NOT_RESPONDING_MESSAGE)]
    else:
        path = context.store_path
        stored = read_latest_epoch(path, file.coalition) if path is not None and path.exists() else None
        if stored is None:
            return [build_skipped_finding("epoch", "The store contains no epoch yet, or can't be read.")]
        node_epoch = stored[0]
        node_epoch_id = stored[1].hex()
    if node_epoch == number and node_epoch_id != newest.id.hex():
        text = (
            f"The coalition file and the node have different versions of epoch {number}. One of them has"
            " been tampered with."
        )
        return [build_error_finding("epoch", text, "comity coalition show --full")]
    if node_epoch < number:
        text = (
            f"The coalition file is at epoch {number}, but the node is at epoch {node_epoch}. The node will load"
            " the newer epoch when it next starts."
        )
        return [build_warning_finding("epoch", text, context.start_command)]
    if node_epoch > number:
        text = (
            f"The node is at epoch {node_epoch}, but the coalition file is at epoch {number}. The node will update"
            " the file within a minute"
        )
        command = "" if context.is_responding else context.start_command
        return [
            build_warning_finding(
                "epoch", f"{text}." if context.is_responding else f"{text} of starting.", command
            )
        ]
    return [
        build_ok_finding(
            "epoch",
            f"The coalition file and the {'node' if context.is_responding else 'store'} are both at epoch {number}.",
        )
    ]


def check_peers(context: DoctorContext) -> Iterator[DoctorFinding]:
    """Report whether each other member is reachable, since when, and at which addresses it is dialed."""
    if not context.is_responding:
        yield build_skipped_finding("peer", _NODE_REQUIRED_MESSAGE)
        return
    addresses = {
        member["member"]: [address for node in member["nodes"] for address in node["addresses"]]
        for member in context.responses["coalition"]["members"]
    }
    for member in context.responses["status"]["members"]:
        if "two_histories" in (misbehavior := member["misbehaviour"]):
            export = f"comity lineage export {misbehavior['proofs'][0]['id'][:16]} --out proof.bundle"
            yield build_warning_finding("peer", misbehavior["two_histories"], export, about=member["member"])
        if member["self"] and not member["problem"]:
            continue
        name = member["member"]
        since = member["since"]
        if member["problem"]:
            command = member["cure"] or ("" if member["self"] else "comity node status")
            yield build_warning_finding("peer", member["problem"], command, about=name)
            continue
        if member["connected"]:
            relay_text = f" through the relay {member['relay']}" if member.get("relay") else ""
            yield build_ok_finding(
                "peer", f"Reachable{relay_text} since {format_utc_timestamp(since)}.", name
            )
            continue
        since_text = (
            f"Unreachable since {format_utc_timestamp(since)}."
            if since
            else "Unreachable since this node started."
        )
        dial_addresses = [] if member.get("dials_out") else addresses.get(name, [])
        address_text = (
            f" Its address is {', '.join(dial_addresses)}."
            if dial_addresses
            else " Its node makes only outbound connections."
        )
        yield build_warning_finding("peer", since_text + address_text, "comity node status", about=name)
    status = context.responses["status"]
    # If every member is needed for a decision anyway, depending on a single relay adds no risk.
    is_healthy = status["reachable"] == status["quorum"] == len(status["members"]) and not status.get(
        "cannot_meet"
    )
    for message in status.get("meeting", ()):
        yield (
            build_ok_finding("peer", message)
            if is_healthy
            else build_warning_finding("peer", message, "comity node status")
        )


def check_quorum(context: DoctorContext) -> list[DoctorFinding]:
    """Check that enough members are reachable to make a decision."""
    if not context.is_responding:
        return [build_skipped_finding("quorum", _NODE_REQUIRED_MESSAGE)]
    status = context.responses["status"]
    count_text = (
        f"Reachable members: {status['reachable']} of {len(status['members'])}. Votes required for a"
        f" decision: {status['quorum']}."
    )
    if status["quorum_reachable"]:
        return [build_ok_finding("quorum", count_text)]
    if status.get("undecidable"):
        message = f"{count_text} No decisions can be made: {status['undecidable']}"
        return [build_error_finding("quorum", message, "comity node status --until quorum")]
    if not any(member["self"] for member in status["members"]):
        return [
            build_skipped_finding(
                "quorum", "This organization is not a member, so it doesn't take part in decisions."
            )
        ]
    text = f"{count_text} No decisions can be made"
    if status["reachable"] >= status["quorum"]:
        text += ", because some members' votes are not valid"
    return [build_error_finding("quorum", f"{text}.", "comity node status --until quorum")]


def check_log_witnesses(context: DoctorContext) -> Iterator[DoctorFinding]:
    """Check that the disk wasn't reverted, and report how much of the node's log the witnesses have cosigned."""
    log = context.responses.get("status", {}).get("log")
    path = context.store_path
    key = context.keys.get(NODE_KEY)
    if (
        log["set_back"]
        if log
        else not context.is_up and path and key and is_store_reverted(path, compute_key_id(key))
    ):
        text = (
            "The disk was reverted to an earlier state, or the store was modified. The node won't sign"
            " anything until it has a new key."
        )
        yield build_error_finding(
            "log",
            text,
            f"stop the node, then run: {context.renew_command}" if context.is_up else context.renew_command,
        )
        return
    if not log:
        yield build_skipped_finding(
            "log",
            "The node did not report the status of its log."
            if context.is_responding
            else _NODE_REQUIRED_MESSAGE,
        )
        return
    text = log["summary"]
    if not log["witnesses"]:
        advice = (
            "keep each audit report for use with `comity verify --after`, or add a witness under [witness]"
            " in node.toml"
        )
        yield build_ok_finding(
            "log", f"{text.removesuffix('.')}. To be able to prove that no records were removed, {advice}."
        )
    elif 0 < log["unwitnessed_since"] < context.clock.now() - UNWITNESSED_S_MAX:
        yield build_warning_finding("log", text, "comity node status")
    else:
        yield build_ok_finding("log", text)
    for witness in log["witnesses"]:
        if witness["problem"]:
            text = (
                f"This witness has cosigned {witness['size']} of {log['size']} records: {witness['problem']}"
            )
            yield build_warning_finding("log", text, "comity node status --json", about=witness["witness"])


def check_credentials(context: DoctorContext) -> Iterator[DoctorFinding]:
    """Warn about credentials with unknown or reserved authority classes, and a missing automation credential.

    Expiring credentials are reported by the node's health status instead.
    """
    if not context.is_responding:
        yield build_skipped_finding("credentials", _NODE_REQUIRED_MESSAGE)
        return
    member = context.responses["status"]["member"]
    own = [row for row in context.responses["credentials"] if row["member"] == member]
    active = [row for row in own if row["state"] == "in force"]
    # Check only the newest credential for each subject, kind, and environment, because it replaces the older ones.
    newest: dict[tuple[str, str, str], Any] = {}
    for row in sorted(active, key=lambda row: row["not_after"]):
        newest[row["subject"], row["subject_kind"], _get_credential_environment(row)] = row
    unknown = sorted({name for row in newest.values() for name in row["classes_unknown"]})
    if unknown:
        text = (
            "Some credentials use authority classes that are not in the active taxonomy:"
            f" {', '.join(unknown)}. Requests that depend on these classes will be refused."
        )
        yield build_warning_finding("credentials", text, "comity coalition show")
    taxonomy = context.responses["coalition"]["authority_classes"]
    reserved = {entry["name"] for entry in taxonomy if entry["issuers"] and member not in entry["issuers"]}
    misissued = [row for row in active if reserved.intersection(row["classes"])]
    for row in misissued:
        text = (
            f"A credential of {row['subject']} has an authority class that only other members may issue:"
            f" {', '.join(sorted(reserved.intersection(row['classes'])))}. Every request under it is refused."
        )
        # Without `--coalition`, the holder's valid credentials in other coalitions would be revoked too.
        coalition = context.responses["coalition"]["coalition"]
        command = f"comity credential revoke {row['credential']} --coalition {coalition}"
        yield build_warning_finding("credentials", text, command)
    # If an organization has never had a production credential, its automation runs in previews (see
    # `node/derived_state/automation_credentials.py`).
    automation = [
        row for row in own if row["subject_kind"] == "automation" and not parse_workload_name(row["subject"])
    ]
    for_production = [row for row in automation if _get_credential_environment(row) == PRODUCTION]
    problems = context.responses["status"].get("problems", ())
    if any(problem["check"] == "credentials" and problem["verdict"] == "wrong" for problem in problems):
        return
    # A node that runs only trusted workloads in this coalition needs no default credential.
    workloads = [row for row in own if parse_workload_name(row["subject"])]
    if not any(row in active for row in for_production or automation or workloads):
        environment_text = " for production" if for_production else ""
        command = "comity credential issue --kind automation --node-key --subject SUBJECT --class CLASS"
        text = (
            f"There is no active automation credential{environment_text}, so runs without a launch ticket can't get a"
            " decision."
        )
        yield build_warning_finding("credentials", text, command)
    elif not unknown and not misissued:
        yield build_ok_finding("credentials", f"Active credentials: {len(newest)}. None are due for renewal.")


def _get_credential_environment(credential: Any) -> str:
    """Return the environment in which the node uses a credential.

    This is production if the credential lists it. Otherwise, it is the first environment that the credential lists.
    """
    realms: list[str] = credential["realms"]
    return PRODUCTION if PRODUCTION in realms else realms[0]


def check_owner_policy(context: DoctorContext) -> Iterator[DoctorFinding]:
    """Check that the organization's terms for the use of its data (its owner policy) name only existing classes."""
    if not context.is_responding:
        yield build_skipped_finding("owner_policy", _NODE_REQUIRED_MESSAGE)
        return
    member = context.responses["status"]["member"]
    publish = "comity owner-policy publish --consent CONSENT"
    own = next((row for row in context.responses["owner_policies"] if row["member"] == member), None)
    if own is None:
        yield build_ok_finding(
            "owner_policy",
            "No owner policy is published, so this organization's consent is requested through its vote"
            " each time.",
        )
        return
    if own["classes_unknown"]:
        text = (
            "The owner policy lists data classes that no active policy assigns to any asset:"
            f" {', '.join(own['classes_unknown'])}"
        )
        yield build_warning_finding("owner_policy", text, publish)
    else:
        yield build_ok_finding("owner_policy", "All data classes listed in the owner policy exist.")


def check_expiring_items(context: DoctorContext) -> list[DoctorFinding]:
    """Return the placeholder finding that `comity doctor` shows when nothing is due for renewal.

    Expiring offers, waivers, agreements, and code reviews are detected by the node's health status, not here. If the
    health status reports one, `comity doctor` shows that report instead of this placeholder.
    """
    return [
        build_ok_finding("ends", "No offers, waivers, agreements, or code reviews are due for renewal.")
        if context.is_responding
        else build_skipped_finding("ends", _NODE_REQUIRED_MESSAGE)
    ]


def check_assets_under_old_policy(context: DoctorContext) -> Iterator[DoctorFinding]:
    """Report assets that were written or copied under an earlier policy and that violate the current policy."""
    if not context.is_responding or context.file is None:
        return
    policy_digests = decode_epoch(context.file.epochs[-1]).policies
    bodies = {
        sha256(r.body_bytes): r.body_bytes for r in context.file.get_records_by_kind("policy") if r.body_bytes
    }
    draft = DraftPolicies(
        [base64.b64encode(bodies[digest]).decode() for digest in policy_digests if digest in bodies]
    )
    try:
        client = _create_client(context)
        # No decision is this recent, so none is reevaluated.
        versions = client.reevaluate_decisions(DecisionTrialRequest(draft, INT_MAX)).outdated
    except (NodeError, ConfigError) as exc:
        yield build_skipped_finding(
            "policies", f"Can't check for assets that were written under an earlier policy: {exc}"
        )
        return
    for version in versions:
        if version.partner:
            text = (
                f"{version.partner} derived this asset from columns that the active policy withholds:"
                f" {', '.join(version.columns)}. Ask {version.partner} to materialize the asset again."
            )
            yield build_warning_finding("policies", text, about=version.asset)
        elif version.columns:
            text = (
                "This asset was written under an earlier policy and contains columns that the active policy"
                f" withholds: {', '.join(version.columns)}. Any copies for partners also contain these"
                " columns until you materialize the asset again."
            )
            name = quote_for_shell(AssetName.from_id(version.asset).path)
            command = f"dagster asset materialize -f definitions.py --select {name}"
            fix_command = command if version.orchestrator == "dagster" else ""
            yield build_warning_finding("policies", text, fix_command, about=version.asset)
        if version.members:
            text = (
                f"{', '.join(version.members)} can read a copy of this asset, which the active policy"
                " doesn't allow."
            )
            yield build_warning_finding("published", f"{text} Delete the copy.", about=version.asset)


def check_shares(context: DoctorContext) -> Iterator[DoctorFinding]:
    """Report the shared files in this coalition that the node hasn't checked against their permits."""
    if not context.is_responding or context.config is None:
        yield build_skipped_finding("shares", _NODE_REQUIRED_MESSAGE)
        return
    try:
        name = context.responses["coalition"]["name"]
        shares = [share for share in list_shares(_create_client(context)) if share.coalition == name]
    except NodeError as exc:
        yield build_skipped_finding("shares", f"Can't list the shares: {exc}")
        return
    is_required = context.config.check_shares == "required"
    command = f"comity share --home {context.home.quoted_path}"
    yield from (build_warning_finding("shares", text) for share in shares for text in share.warnings)
    if not all(share.can_check for share in shares):
        effect = "rejects restricted files" if is_required else "shares files without checking them"
        text = f"The node {effect}, because it lacks the `tables` extra. Install it, and restart the node."
        yield build_warning_finding("shares", text)
    if unchecked := [share.asset for share in shares if share.unchecked_partitions]:
        effect = (
            "withholds files that lack the required check"
            if is_required
            else "serves files that it hasn't checked"
        )
        text = f"The node {effect}. Materialize these assets again: {_format_asset_names(unchecked)}"
        yield build_warning_finding("shares", text, command)
    elif shares and shares[0].can_check:
        more = "" if is_required else ' To scan them for PII too, set check_shares = "required" in node.toml.'
        yield build_ok_finding("shares", f"The node checks shared files against their permits.{more}")


def fetch_exports(context: DoctorContext) -> ExportsResponse:
    """Return the node's list of exports, which is requested only once because it is expensive to compute."""
    if "exports" not in context.responses:
        context.responses["exports"] = _create_client(context).list_exports()
    exports: ExportsResponse = context.responses["exports"]
    return exports


def check_exports(context: DoctorContext) -> Iterator[DoctorFinding]:
    """Report closed exports that have undecided columns, and assets that may be exports without being declared.

    A column is undecided if the export's policy entry doesn't mention it yet. An asset may be an export if, for
    example, it contains personal columns and no governed step reads it.
    """
    if not context.is_responding:
        yield build_skipped_finding("exports", _NODE_REQUIRED_MESSAGE)
        return
    try:
        export_listing = fetch_exports(context)
    except NodeError as exc:
        yield build_skipped_finding("exports", f"Can't list the exports: {exc}")
        return
    review = f"{export_listing.review} --home {context.home.quoted_path}"
    closed = (export for export in export_listing.exports if export.kind != "open")
    if undecided := [export.asset for export in closed if export.is_undecided]:
        yield build_warning_finding(
            "exports", f"These exports have undecided columns: {_format_asset_names(undecided)}", review
        )
    if export_listing.unclassified:
        yield build_warning_finding(
            "exports",
            f"These unclassified assets may be exports: {_format_asset_names(export_listing.unclassified)}",
            review,
        )
    if export_listing.unread:
        # Not a warning, because most of these are the organization's internal reports.
        text = (
            "These assets contain personal columns and are not read by any governed step:"
            f" {_format_asset_names(export_listing.unread)}"
        )
        yield build_ok_finding(
            "exports",
            f'{text}. If any of them is sent outside your organization, set data_class = "outgoing" in its'
            " policy entry.",
        )


def check_opt_out_lists(context: DoctorContext) -> Iterator[DoctorFinding]:
    """Report that no opt-out list has lost entries. The node's health status reports the lists that have."""
    if not context.is_responding:
        yield build_skipped_finding("lists", _NODE_REQUIRED_MESSAGE)
    elif all(problem["check"] != "lists" for problem in context.responses["status"].get("problems", ())):
        yield build_ok_finding("lists", "No change to an opt-out list is waiting for confirmation.")


def check_feeds(context: DoctorContext) -> Iterator[DoctorFinding]:
    """Report that no export or recipient's key needs attention. The node's health status reports those that do."""
    results = {
        "feeds": "No feed has failed or is overdue.",
        "uploads": "No upload is waiting for its job's report.",
        "erasures": "No recipient is known to lack a notice of an erasure.",
        "recipient_keys": "No recipient's OpenPGP key has expired or expires soon.",
    }
    for check, result in results.items():
        if not context.is_responding:
            yield build_skipped_finding(check, _NODE_REQUIRED_MESSAGE)
        elif all(problem["check"] != check for problem in context.responses["status"].get("problems", ())):
            yield build_ok_finding(check, result)


def check_unpublished_recipients(context: DoctorContext) -> Iterator[DoctorFinding]:
    """Warn if the project's recipients in the current directory differ from the node's."""
    path = Path(RULES_FOLDER, RECIPIENTS_FILE)
    if not context.is_responding or not path.is_file():
        return
    try:
        recipients = fetch_recipients(_create_client(context)).recipients
    except (NodeError, ConfigError):
        yield build_skipped_finding("feeds", _NOT_RESPONDING_MESSAGE)
        return
    published = {each.entry.key: each.entry for each in recipients if each.state != "removed"}
    # Publishing reports the file's mistakes.
    with suppress(ConfigError):
        edited = read_recipients(path, {entry.purpose for entry in published.values()})
        if {entry.key: entry for entry in edited} == published:
            return
    text = f"{path} differs from the node's recipients. Edits take effect only after you publish them."
    yield build_warning_finding("feeds", text, "comity policy publish", about=RECIPIENTS_FILE)


def _format_asset_names(ids: Iterable[str]) -> str:
    return format_truncated_list([AssetName.from_id(asset).unescaped_path for asset in ids])


CHECKS: Final = (
    check_epoch,
    check_peers,
    check_quorum,
    check_log_witnesses,
    check_credentials,
    check_owner_policy,
    check_expiring_items,
    check_assets_under_old_policy,
    check_exports,
    check_shares,
    check_opt_out_lists,
    check_feeds,
    check_unpublished_recipients,
)
