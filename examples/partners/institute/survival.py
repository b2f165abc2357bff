import comity

with comity.step(inputs=["clinic.example/partner_export"], outputs=["survival"]) as step:
    clinic = step.read("clinic.example/partner_export")
    step.write("survival", clinic.groupby("ward", as_index=False).days.mean())
