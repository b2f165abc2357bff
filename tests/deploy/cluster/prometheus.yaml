# Prometheus, which scrapes the clinic's node both with and without the metrics token.
# The job `comity` discovers and labels the pod in the same way as the chart's ServiceMonitor, and has the same interval.
apiVersion: v1
kind: ServiceAccount
metadata: {name: prometheus}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: prometheus}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: view}
subjects: [{kind: ServiceAccount, name: prometheus}]
---
apiVersion: v1
kind: ConfigMap
metadata: {name: prometheus}
data:
  prometheus.yml: |
    global: {scrape_interval: 30s, evaluation_interval: 30s}
    rule_files: [/alerts/alerts.yaml]
    scrape_configs:
      - job_name: comity
        authorization: {credentials_file: /secret/token}
        kubernetes_sd_configs: [{role: endpoints, namespaces: {names: [comity]}}]
        relabel_configs:
          - {source_labels: [__meta_kubernetes_endpoint_port_name], regex: metrics, action: keep}
          - {source_labels: [__meta_kubernetes_service_label_app_kubernetes_io_name], target_label: job}
          - {source_labels: [__meta_kubernetes_namespace], target_label: namespace}
          - {source_labels: [__meta_kubernetes_pod_name], target_label: pod}
      - job_name: anonymous
        static_configs: [{targets: ["comity.comity.svc:9464"]}]
---
apiVersion: v1
kind: Pod
metadata: {name: prometheus}
spec:
  serviceAccountName: prometheus
  containers:
    - name: prometheus
      image: registry.example/prometheus:1
      command: [prometheus, --config.file=/config/prometheus.yml]
      readinessProbe: {httpGet: {path: /-/ready, port: 9090}, periodSeconds: 1}
      volumeMounts:
        - {name: config, mountPath: /config}
        - {name: secret, mountPath: /secret}
        - {name: alerts, mountPath: /alerts}
  volumes:
    - {name: config, configMap: {name: prometheus}}
    - {name: secret, secret: {secretName: comity-metrics}}
    - {name: alerts, configMap: {name: alerts}}
