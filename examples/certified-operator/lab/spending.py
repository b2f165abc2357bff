import comity

with comity.step(inputs=["bank.example/cards"], outputs=["spending"], wait_max_s=10) as step:
    cards = step.read("bank.example/cards")
    step.write("spending", cards.groupby("merchant", as_index=False).amount.sum())
