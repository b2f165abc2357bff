select * from {{ ref('patients') }} where days > 0
