apiVersion: v1
kind: ServiceAccount
metadata: {name: exporter}
automountServiceAccountToken: false
---
apiVersion: batch/v1
kind: CronJob
metadata: {name: exporter}
spec:
  schedule: "0 3 * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 0
      template:
        spec:
          serviceAccountName: exporter
          restartPolicy: Never
          containers:
            - name: exporter
              image: registry.example/exporter:1.0
              command:
                - comity
                - export
                - exports/vendor
                - --from=$(STAGING_URL)/vendor.parquet
                - --source-asset=staging/vendor
                - --to=$(OUTBOUND_URL)/vendor.parquet
                - --list=lists/withdrawals=$(WITHDRAWALS_URL)
                - --id-column=patient_id
              env: [{name: COMITY_OUTAGE_WAIT_S, value: "900"}]
              envFrom:
                - configMapRef: {name: comity-worker}
                - secretRef: {name: storage}
              volumeMounts: [{name: comity-token, mountPath: /var/run/secrets/comity}]
          volumes:
            - name: comity-token
              projected:
                sources:
                  - serviceAccountToken: {path: token, audience: "spiffe://clinic.example/node/n1"}
