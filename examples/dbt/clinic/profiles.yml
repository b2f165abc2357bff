clinic:
  target: dev
  outputs:
    dev:
      type: duckdb
      path: clinic.duckdb
