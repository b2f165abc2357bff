import pandas as pd

import comity

with comity.step(outputs=["cards"]) as step:
    step.write("cards", pd.read_csv("cards.csv"))
