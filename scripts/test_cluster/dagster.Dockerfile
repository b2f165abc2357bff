# Dagster with Comity installed. The dependencies have their own layer, so a source change doesn't reinstall them.
FROM python:3.14-slim-bookworm
COPY --from=ghcr.io/astral-sh/uv:0.9 /uv /usr/local/bin/uv
COPY pyproject.toml scripts/tested_versions/comity.txt /build/
RUN cd /build && uv venv --python /usr/local/bin/python3 /opt/comity \
    && uv pip install --no-cache --compile-bytecode --python /opt/comity/bin/python --constraint comity.txt \
        --requirements pyproject.toml --extra dagster --extra duckdb dagster-k8s dagster-postgres dagster-webserver s3fs
ENV PATH=/opt/comity/bin:/usr/local/bin:/usr/bin:/bin DAGSTER_DISABLE_TELEMETRY=1
