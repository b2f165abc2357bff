"""Tests a relayed transfer between two outbound-only members when links are cut and nodes are killed.

One of the members connects through an HTTP proxy.
"""

from __future__ import annotations

import os
import re
import signal
from collections.abc import Generator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from threading import Event

import pandas as pd
import pytest

import comity
from agents import update_node_config
from comity.protocol.limits import FILE_RANGE_BYTES
from comity.steps.lifecycle import sharing
from firewalls import Host, IsolatedNetwork
from node_processes import ProcessMember, ProcessStudyHarness, run_process_studies
from sealed_study import RELEASED, UNSEALED_POLICY
from shared_study import SharedStudy, build_large_table
from study_coalitions import INSTITUTE, NORTH, SOUTH, wait_until_truthy
from tinyproxy import PASSWORD, USER, build_tinyproxy_command

pytestmark = pytest.mark.slow

PORT = 4001
PROXY_PORT = 3128
WITHIN_S = 60.0
MIDDLE_BYTES = 3 * FILE_RANGE_BYTES // 2
"""The step has the first range by then, and further ranges are on their way."""


@dataclass
class RelayedStudy(SharedStudy):
    relay: ProcessMember
    reader_host: Host
    network: IsolatedNetwork

    def wait_until_connected(self) -> None:
        for member in (self.north, self.institute):
            self.harness.wait_until_connected(member, "study")

    def read_waiting(self, wait_s: float) -> pd.DataFrame:
        """Read in a step that waits so long for the writer. Its decision may take longer on a busy machine."""
        with self.open_reading_step(wait_max_s=WITHIN_S) as step:
            step._lifecycle.wait_max_s = wait_s
            rows = step.read(RELEASED)
            step.write("pooled", rows.head(3))
        return rows

    @contextmanager
    def pause_mid_transfer(self, wait_s: float = 1.0) -> Generator[Future[pd.DataFrame]]:
        """Begin a step, and yield in the middle of its transfer. The rest trickles until the block ends."""
        host = self.reader_host
        with (
            ThreadPoolExecutor(1) as thread,
            self.network.throttle_after(host, MIDDLE_BYTES + FILE_RANGE_BYTES // 8),
        ):
            before = host.count_received_bytes()
            read_future = thread.submit(self.read_waiting, wait_s)
            wait_until_truthy(
                lambda: read_future.done() or host.count_received_bytes() - before > MIDDLE_BYTES
            )
            assert not read_future.done(), read_future.result()
            yield read_future

    def require_broken(self, read_future: Future[pd.DataFrame], *causes: str) -> None:
        """The step has failed for a cause that may pass, and has not used a part of the table."""
        error = read_future.exception(WITHIN_S)
        assert isinstance(error, comity.ReadRefused), error
        assert (error.codes, error.retryable) == (["transfer_broken"], True), error
        assert any(cause in str(error) for cause in causes), error
        assert re.search(r"\(stopped after 2 MB\).* Retry the step", str(error))
        assert not (self.institute.home / "data/pooled.parquet").exists()


def create_relayed_study(harness: ProcessStudyHarness, network: IsolatedNetwork) -> RelayedStudy:
    proxy = f"http://{USER}:{PASSWORD}@{network.bridge.address}:{PROXY_PORT}"
    command = build_tinyproxy_command(
        harness.directory, PROXY_PORT, listen=network.bridge.address, connect_ports=[PORT]
    )
    network.start(network.bridge.wrap_command(*command), "Accepting connections")
    writer_host = network.add_host()
    reader_host = network.add_host()
    relay_host = network.add_host()
    writer_host.enable_firewall(only_to=network.bridge)
    reader_host.enable_firewall()
    relay_host.enable_firewall(port=PORT)
    writer = harness.member(NORTH, network=writer_host.network, HTTPS_PROXY=proxy)
    update_node_config(writer, proxy=proxy.replace(f":{PASSWORD}", ""), proxy_password_file="proxy.password")
    (writer.home / "proxy.password").touch(0o600)
    (writer.home / "proxy.password").write_text(PASSWORD)
    reader = harness.member(INSTITUTE, network=reader_host.network)
    relay = harness.member(SOUTH, "--listen", f"{relay_host.address}:{PORT}", network=relay_host.network)
    harness.create_coalition("study", [relay, writer, reader], UNSEALED_POLICY)
    return RelayedStudy(harness, writer, reader, relay, reader_host, network)


def release_across_a_kill(study: RelayedStudy, rows: pd.DataFrame, monkeypatch: pytest.MonkeyPatch) -> None:
    """Kill the writer's node during the second part of a file. The step continues after the restart."""
    send = sharing.upload_file_part
    is_sending = Event()

    def send_part(client, data, **query):
        if query["offset"] and not is_sending.is_set():
            os.kill(study.north.pid, signal.SIGSTOP)
            is_sending.set()
        return send(client, data, **query)

    monkeypatch.setattr(sharing, "upload_file_part", send_part)
    with ThreadPoolExecutor(1) as thread:
        release_future = thread.submit(study.release, rows)
        assert is_sending.wait(WITHIN_S), release_future
        study.north.stop()
        assert [path.suffix for path in (study.north.home / "shared").glob("*/*/*")] == [".part"]
        assert study.institute.bridge.list_partner_assets() == []
        study.harness.start(study.north)
        release_future.result(WITHIN_S)
    assert study.list_shared_generations() == ["1"]
    study.wait_until_connected()


def test_transfer_via_enabled_relay_recovers_from_link_cut_and_node_kills(monkeypatch):
    with IsolatedNetwork() as network, run_process_studies() as harness:
        study = create_relayed_study(harness, network)
        rows = build_large_table(7)
        study.north.comity("share", "released", "--to", INSTITUTE)
        release_across_a_kill(study, rows, monkeypatch)

        before = study.reader_host.count_received_bytes()
        with pytest.raises(comity.ReadRefused, match=f"{SOUTH}, which has not enabled relaying") as refused:
            study.read(wait_max_s=WITHIN_S)
        assert (refused.value.codes, refused.value.retryable) == (["relay_unwilling"], False)
        assert study.reader_host.count_received_bytes() - before < FILE_RANGE_BYTES // 8
        assert "relay_tables = true" in study.north.run_for_output("share")
        update_node_config(study.relay, relay_tables=True)
        harness.restart(study.relay)
        wait_until_truthy(lambda: "relay_tables" not in study.north.run_for_output("share"))
        study.wait_until_connected()

        for victim in (study.north, study.relay):
            with study.pause_mid_transfer() as read_future:
                victim.stop()
            study.require_broken(read_future, f"The node at {NORTH} is not connected")
            harness.start(victim)
            study.wait_until_connected()

        with study.pause_mid_transfer() as read_future, network.disconnect(study.reader_host):
            study.require_broken(read_future, f"The node at {NORTH} is not connected")
        study.wait_until_connected()

        # A step waits for its own node, and continues.
        with study.pause_mid_transfer(WITHIN_S) as read_future:
            study.institute.stop()
            harness.start(study.institute)
        assert read_future.result().equals(rows)
        for member, counter in ((study.north, "received"), (study.institute, "sent")):
            metrics = member.reader()._request_bytes("GET", "/metrics", None).decode()
            assert f'comity_requests_{counter}_total{{kind="files",result="answered"}}' in metrics
