models:
  - name: repeat_buyers
    columns:
      - name: id
        data_tests: [unique]

exposures:
  - name: marketing_agency
    type: application
    owner:
      name: Marketing
    depends_on:
      - ref('repeat_buyers')
