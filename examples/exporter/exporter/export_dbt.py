import os
from contextlib import closing

import psycopg2
from export import export_vendor

import comity

with closing(psycopg2.connect(os.environ["WAREHOUSE_URL"])) as connection:
    export_vendor(comity.Asset("staging/vendor", table=comity.Table("staging.vendor", connection)))
