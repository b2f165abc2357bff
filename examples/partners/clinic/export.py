import pandas as pd

import comity

with comity.step(outputs=["partner_export"]) as step:
    step.write("partner_export", pd.read_csv("patients.csv"))
