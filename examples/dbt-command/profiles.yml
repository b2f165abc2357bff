shop:
  target: prod
  outputs:
    prod:
      type: duckdb
      path: shop.duckdb
    dev:
      type: duckdb
      path: dev.duckdb
