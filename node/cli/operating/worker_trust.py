"""Builds a workload's entry from the options of `comity worker trust`, its stored settings, and the node's own pod."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from comity.node.cli.operating.worker_trust_options import TrustOptions
from comity.node.client.platform_tokens import FILE_PREFIX, GITHUB_PREFIX, decode_token_part, read_token_file
from comity.node.maintenance.workload_checks import is_github_workload, validate_workload
from comity.node.node_dir.worker_tokens import TokenIssuer, WorkerToken, WorkloadTrust, find_worker
from comity.node.signing.context import SigningContext, now
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.identifiers import PRODUCTION

SERVICE_ACCOUNT_DIRECTORY: Final = Path("/var/run/secrets/kubernetes.io/serviceaccount")
PROJECTED_FILE: Final = "/var/run/secrets/comity/token"
_IN_CLUSTER_URL: Final = re.compile(r"https://kubernetes\.default(\.svc(\.cluster\.local)?)?/?")


class _IssuerClaim(msgspec.Struct, frozen=True):
    iss: str


def build_workload(
    signing: SigningContext, options: TrustOptions, name: str, assets: tuple[str, ...]
) -> tuple[WorkerToken, WorkloadTrust]:
    """Return a workload's validated entry without saving it, or raise `ConfigError`."""
    worker = find_worker(signing.home, name)
    if worker is None:
        if not (options.subject and options.classes and assets):
            raise ConfigError(
                f"{name} is not a trusted workload yet. Specify --subject, --class, and --asset."
            )
        defaults = WorkloadTrust(TokenIssuer(""), signing.read_config().node, "")
        worker = WorkerToken(name, "", assets, PRODUCTION, now(), 0, trust=defaults)
    if (stored := worker.trust) is None:
        raise ConfigError(
            f"Worker {name} already has a token. Choose a different name, or revoke the token with:",
            command=f"comity worker revoke {name}",
        )
    if options.image and options.any_image:
        raise ConfigError("Specify either --image or --any-image, but not both.")
    if options.launcher and options.no_launchers:
        raise ConfigError("Specify either --launcher or --no-launchers, but not both.")
    trust = WorkloadTrust(
        issuer=_resolve_issuer(options, stored.issuer),
        audience=stored.audience if options.audience is None else options.audience,
        subject=stored.subject if options.subject is None else options.subject,
        launchers=() if options.no_launchers else tuple(sorted({*(options.launcher or stored.launchers)})),
        images=()
        if options.any_image
        else tuple(sorted({*map(_parse_image, options.image or stored.images)})),
        classes=tuple(sorted({*(options.classes or stored.classes)})),
        days=options.days or stored.days,
    )
    realm = worker.realm if options.environment is None else options.environment
    worker = replace(worker, assets=assets or worker.assets, realm=realm, trust=trust)
    validate_workload(signing.home, worker, trust)
    return worker, trust


def build_workload_variables(worker: WorkerToken, trust: WorkloadTrust) -> dict[str, str]:
    """Return the environment variables that tell a workload's steps which token and preview to use."""
    source = GITHUB_PREFIX + trust.audience if is_github_workload(trust) else FILE_PREFIX + PROJECTED_FILE
    variables = {"COMITY_TOKEN": source}
    if worker.realm != PRODUCTION:
        variables["COMITY_PREVIEW"] = worker.realm.removeprefix("preview/")
    return variables


def _parse_image(text: str) -> str:
    if (match := re.fullmatch(r"(?:[^@\s]+@)?(sha256:[0-9a-f]{64})", text)) is None:
        raise ConfigError(
            f"Invalid --image {text!r:.200}. Use sha256:HEX or NAME@sha256:HEX, with 64 lowercase hex digits."
            " Tags are not accepted, because a tag can be moved to another image."
        )
    return match[1]


def _resolve_issuer(options: TrustOptions, stored: TokenIssuer) -> TokenIssuer:
    is_unchanged = stored.url and options.issuer in (None, stored.url)
    issuer = stored if is_unchanged else _build_default_issuer(options)
    if options.api_server not in (None, issuer.api_server):
        # The node's token for one API server must not be sent to another.
        issuer = TokenIssuer(issuer.url, options.api_server or "")
    return replace(
        issuer,
        api_token_file=_resolve_file(options.api_token_file, issuer.api_token_file),
        ca_file=_resolve_file(options.ca_file, issuer.ca_file),
    )


def _resolve_file(option: str | None, default: str) -> str:
    if option is None:
        return default
    if not Path(option).is_file():
        raise ConfigError(f"The file {option!r:.200} does not exist. Specify a file on the node's machine.")
    # Don't resolve symlinks, because Kubernetes rotates a mounted file by changing a link's target.
    return str(Path(option).absolute())


def _build_default_issuer(options: TrustOptions) -> TokenIssuer:
    cluster = _find_cluster_issuer()
    if cluster is not None and options.issuer in (None, cluster.url):
        return cluster
    if options.issuer is None:
        raise ConfigError(
            "Specify the issuer of the workload's tokens with --issuer URL. The option has a default only in a"
            " Kubernetes pod whose service account token is mounted."
        )
    if cluster is not None and not options.api_server and _IN_CLUSTER_URL.fullmatch(options.issuer):
        raise ConfigError(
            f"This cluster's tokens have the issuer {cluster.url}, not {options.issuer}. Omit --issuer, or"
            " specify the cluster's issuer."
        )
    return TokenIssuer(options.issuer)


def _find_cluster_issuer() -> TokenIssuer | None:
    """Return the issuer and API server of the cluster in which this command runs, or `None` outside a pod."""
    host = os.environ.get("KUBERNETES_SERVICE_HOST")
    token_file = SERVICE_ACCOUNT_DIRECTORY / "token"
    if not host:
        return None
    try:
        url = decode_token_part(read_token_file(token_file), 1, _IssuerClaim).iss
    except (ConfigError, ValueError):
        return None
    server = (
        f"https://{f'[{host}]' if ':' in host else host}:{os.environ.get('KUBERNETES_SERVICE_PORT', '443')}"
    )
    return TokenIssuer(url, server, str(token_file), str(SERVICE_ACCOUNT_DIRECTORY / "ca.crt"))
