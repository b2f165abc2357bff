seeds:
  - name: patients
    columns:
      - name: email
