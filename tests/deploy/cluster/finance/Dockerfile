FROM dagster:current
WORKDIR /app
COPY definitions.py .
