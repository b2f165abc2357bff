{{ config(
    materialized="table",
    grants={"select": ["exporter"]},
    meta={"dagster": {"asset_key": ["staging", "vendor"]}}
) }}

select * from {{ ref('patients') }} where days > 0
