# The image of a Comity node. Build it from the repository root:
#
#     docker build -f deploy/Dockerfile -t comity-node .
#
# The node writes only to /var/lib/comity, so the root filesystem can be read-only. See docs/operate.md.

FROM python:3.14-slim-bookworm AS build
COPY --from=ghcr.io/astral-sh/uv:0.9 /uv /usr/local/bin/uv
WORKDIR /build
# uv reads a dependency override from pyproject.toml in the working directory, which avoids the need for a compiler.
COPY pyproject.toml README.md LICENSE ./
COPY scripts/tested_versions/comity.txt constraints.txt
COPY src src
COPY protocol protocol
COPY attestation attestation
COPY gossip gossip
COPY libraries libraries
COPY node node
COPY steps steps
COPY dagster_bridge dagster_bridge
# Pooled queries, agents' queries, and release reviews read tables on the node, so they need `tables` and `duckdb`.
# The constraints pin each dependency to its tested version, and uv verifies the downloads against their hashes.
RUN uv venv --python /usr/local/bin/python3 /opt/comity \
    && uv pip install --no-cache --compile-bytecode --python /opt/comity/bin/python \
        --constraint constraints.txt '.[node,tables,duckdb]'

FROM python:3.14-slim-bookworm
# `comity export` and `comity policy publish` run gpg for recipients that have an OpenPGP key.
RUN apt-get -qq update && apt-get -qq -y --no-install-recommends install gpg && rm -rf /var/lib/apt/lists/*
COPY --from=build /opt/comity /opt/comity
# The user ID is numeric so that Kubernetes can verify `runAsNonRoot`.
RUN mkdir -m 0700 /var/lib/comity && chown 10001:10001 /var/lib/comity
ENV PATH=/opt/comity/bin:/usr/local/bin:/usr/bin:/bin \
    COMITY_HOME=/var/lib/comity/home \
    HOME=/var/lib/comity \
    TMPDIR=/var/lib/comity \
    PYTHONDONTWRITEBYTECODE=1 \
    PYTHONUNBUFFERED=1
USER 10001:10001
WORKDIR /var/lib/comity
VOLUME /var/lib/comity
EXPOSE 4001/tcp
# Docker accepts only exit statuses 0 and 1. The command queries the node over its socket with the reader's token.
# A node without a quorum still reports healthy, because restarting it would not help.
HEALTHCHECK --interval=30s --timeout=10s --start-period=90s --retries=3 \
    CMD comity node status --json >/dev/null || exit 1
STOPSIGNAL SIGTERM
ENTRYPOINT ["comity"]
CMD ["node", "start"]
