{{- with .Values.metrics.serviceMonitor }}
{{- if .enabled }}
{{- $missing := "Set secretFiles.metrics_token_file, because the node serves metrics only with a token." }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "comity.name" $ | quote }}
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- merge (include "comity.labels" $ | fromYaml) .labels | toYaml | nindent 4 }}
spec:
  # This label of the Service is `comity` for every release, which is the job name that deploy/alerts.yaml expects.
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels:
      {{- include "comity.selector" $ | nindent 6 }}
  endpoints:
    - port: metrics
      interval: {{ quote .interval }}
      authorization:
        credentials: {{ required $missing $.Values.secretFiles.metrics_token_file | toJson }}
{{- end }}
{{- end }}
