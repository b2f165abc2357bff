# A Comity node. Build it from the root of the repository:
#
#     docker build -f deploy/Dockerfile -t comity-node .
#
# The node writes only to /var/lib/comity, so everything else may be read-only. docs/operate.md says how to run it.

FROM python:3.13-slim-bookworm AS build
COPY --from=ghcr.io/astral-sh/uv:0.9 /uv /usr/local/bin/uv
WORKDIR /build
# uv reads its override from pyproject.toml in the current folder, so the build needs no compiler.
COPY pyproject.toml README.md LICENSE ./
COPY src src
COPY protocol protocol
COPY attestation attestation
COPY gossip gossip
COPY node node
COPY steps steps
COPY dagster_bridge dagster_bridge
# Pooled queries, agents' queries, and release reviews read tables on the node, so they need `tables` and `duckdb`.
RUN uv venv --python /usr/local/bin/python3 /opt/comity \
    && uv pip install --no-cache --compile-bytecode --python /opt/comity/bin/python '.[node,tables,duckdb]'

FROM python:3.13-slim-bookworm
COPY --from=build /opt/comity /opt/comity
# The user is a number, so that an orchestrator can see that it is not root.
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
# Docker accepts only the statuses 0 and 1. The command asks the node over its socket, with the reader's token.
# A node without a quorum is healthy, because a restart would not help.
HEALTHCHECK --interval=30s --timeout=10s --start-period=90s --retries=3 \
    CMD comity node status --json >/dev/null || exit 1
STOPSIGNAL SIGTERM
ENTRYPOINT ["comity"]
CMD ["node", "start"]
