{{- $code := index .Values "dagster-user-deployments" }}
{{- $account := .Values.serviceAccount.name }}
{{- range .Values.extraManifests }}
---
{{ toYaml . }}
{{- end }}
{{- range list $account $code.serviceAccount.name }}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: {{ . }}}
{{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: dagster-role}
rules: [{apiGroups: ["", batch], resources: [jobs, jobs/status, pods, pods/log, pods/status, events], verbs: ["*"]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: dagster}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: dagster-role}
subjects: [{kind: ServiceAccount, name: {{ $account }}}]
---
apiVersion: v1
kind: Secret
metadata: {name: dagster-postgresql-secret}
stringData: {postgresql-password: unused}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: dagster-instance}
data:
  dagster.yaml: |
    telemetry: {enabled: false}
    storage: {postgres: {postgres_url: "{{ .Values.postgresql.postgresqlScheme | default "postgresql" }}://postgres@postgresql/postgres"}}
    run_launcher: {{ toJson .Values.runLauncher.config.customRunLauncher }}
    run_coordinator: {{ toJson .Values.dagsterDaemon.runCoordinator.config.customRunCoordinator }}
    run_monitoring: {enabled: true, start_timeout_seconds: {{ .Values.dagsterDaemon.runMonitoring.startTimeoutSeconds }}}
  workspace.yaml: |
    load_from:
    {{- range $code.deployments }}
      - grpc_server: {host: {{ .name }}, port: {{ .port }}, location_name: {{ .name }}}
    {{- end }}
{{- $servers := list
  (merge (dict "name" "dagster-daemon" "account" $account "command" "dagster-daemon run -w /workspace.yaml") .Values.dagsterDaemon)
  (merge (dict "name" "dagster-dagster-webserver" "account" $account "port" 80
    "command" "dagster-webserver -h 0.0.0.0 -p 80 -w /workspace.yaml") .Values.dagsterWebserver)
}}
{{- range $code.deployments }}
{{- $grpc := printf "dagster api grpc -h 0.0.0.0 -p %v %s" .port (join " " .dagsterApiGrpcArgs) }}
{{- $servers = append $servers (merge (dict "account" $code.serviceAccount.name "command" $grpc) .) }}
{{- end }}
{{- range $servers }}
{{- $image := printf "%s:%s" .image.repository .image.tag }}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: {{ .name }}, labels: {deployment: {{ .name }}}}
spec:
  strategy: {type: {{ empty .dagsterApiGrpcArgs | ternary "Recreate" "RollingUpdate" }}}
  selector: {matchLabels: {app: {{ .name }}}}
  template:
    metadata: {labels: {app: {{ .name }}}}
    spec:
      serviceAccountName: {{ .account }}
      terminationGracePeriodSeconds: 2
      containers:
        - name: dagster
          image: {{ $image }}
          command: {{ splitList " " .command | toJson }}
          env:
            - {name: DAGSTER_HOME, value: /opt/dagster/dagster_home}
            - {name: DAGSTER_CURRENT_IMAGE, value: {{ quote $image }}}
            {{- range .env }}
            - {{ toJson . }}
            {{- end }}
          {{- with .envConfigMaps }}
          envFrom: [{configMapRef: {{ first . | toJson }}}]
          {{- end }}
          {{- with .port }}
          readinessProbe: {tcpSocket: {port: {{ . }}}, periodSeconds: 1}
          {{- end }}
          volumeMounts:
            - {name: instance, mountPath: /opt/dagster/dagster_home/dagster.yaml, subPath: dagster.yaml}
            - {name: instance, mountPath: /workspace.yaml, subPath: workspace.yaml}
            {{- range .volumeMounts }}
            - {{ toJson . }}
            {{- end }}
      volumes:
        - {name: instance, configMap: {name: dagster-instance}}
        {{- range .volumes }}
        - {{ toJson . }}
        {{- end }}
{{- if .port }}
---
apiVersion: v1
kind: Service
metadata: {name: {{ .name }}}
spec:
  selector: {app: {{ .name }}}
  ports: [{port: {{ .port }}}]
{{- end }}
{{- end }}
