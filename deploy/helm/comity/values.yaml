# See docs/kubernetes.md. There is no replica count, because two pods with the same keys would sign conflicting records.

# Required. Your organization's domain, such as clinic.example. It can't be changed after the node is initialized.
member: ""

# Required. An image built from deploy/Dockerfile. Set `repository`, and either `tag` or `digest`.
image:
  repository: ""
  tag: ""
  digest: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# Use an ext4 or XFS block device that acknowledges a sync only after its replicas have the data, with a CSI driver that
# supports ReadWriteOncePod and fsGroup.
#   Suitable: Azure managed disks (ZRS across zones, LRS within one data center), Google regional persistent disks,
#   Amazon EBS (within one zone), Ceph RBD, and DRBD with protocol C.
#   Not suitable: local disks, NFS, SMB, asynchronous mirrors, and snapshots.
# Replication does not replace backups. `helm uninstall` does not delete the volume.
#
# NEVER force-delete the pod, delete its machine's Node object, or set the out-of-service taint while that machine may
# still be running. Kubernetes would start a second pod with the same keys.
persistence:
  # Required unless you set `existingClaim`, because a cluster's default class may not be suitable.
  storageClass: ""
  # Shared tables can use up to `shares_bytes_max`, 20 GB by default. The rest is for records and backups.
  # Kubernetes rejects changes to this value. To resize the volume, expand the PersistentVolumeClaim instead.
  size: 50Gi
  existingClaim: ""

# The contents of node.toml, as YAML. See docs/reference/settings.md. The chart sets the listen addresses itself.
# `purpose`, `automation`, and `store` keep their current values if you omit them. Other settings use their defaults.
settings: {}

# Settings that specify a secret file, each with the Secret that provides the file. For example:
#   metrics_token_file: {name: comity-metrics, key: token}
#   login.secret_file: {name: comity-login, key: client-secret}
# The metrics token is reread for every scrape. After you change any other Secret, restart the pod.
secretFiles: {}

# The contents of your policy files, by file name: policy.toml and, if you have them, policy.cedar and taxonomy.toml.
# Without policy.toml, the node starts with the policy of `comity init`.
# Later changes take effect only when you sign them with `comity policy publish`.
# Removing a file here doesn't delete it from the volume.
policy: {}

# Run the pod without starting the node, for commands such as `comity node restore`.
maintenance: false

# The address that all of the node's ports listen on. Use "[::]" in an IPv6 cluster.
listenHost: 0.0.0.0

partners:
  # The HOST:PORT at which partners reach this node, or `none` if the node makes only outbound connections.
  # Defaults to the name of the partners' Service, which works only within the cluster.
  address: ""
  port: 4001
  service:
    type: ClusterIP
    annotations: {}
    loadBalancerSourceRanges: []

workers:
  port: 8411
  # Hostnames or IP addresses for the node's TLS certificate, in addition to the Service's name.
  # If you list any, `comity worker trust` and `comity worker issue` direct workers to the first one.
  names: []

# The namespaces in which the node may get pods, which `comity worker trust --image` requires.
podChecks:
  namespaces: []

metrics:
  # This port also serves the probes. It serves metrics only if `secretFiles` has `metrics_token_file`.
  port: 9464
  serviceMonitor:
    enabled: false
    interval: 30s
    labels: {}

webUi:
  # The hostname at which users open the web UI over HTTPS. If empty, the web UI is disabled.
  host: ""
  port: 8410
  ingress:
    enabled: false
    className: ""
    annotations: {}
    # If empty, the ingress controller uses its default certificate.
    tlsSecretName: ""

serviceAccount:
  create: true
  name: ""
  annotations: {}
  # The node uses its token to fetch the cluster's public keys and to check pods.
  automountToken: true

# These two contexts meet the `restricted` Pod Security Standard.
# On OpenShift, which assigns the IDs itself, set runAsUser, runAsGroup, and fsGroup to null.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}

# A node without a quorum still passes the probes, because restarting it would not help.
# The startup probe allows 30 minutes, because upgrading the store can be slow.
probes:
  startup: {periodSeconds: 2, timeoutSeconds: 2, failureThreshold: 900}
  readiness: {periodSeconds: 5, timeoutSeconds: 5, failureThreshold: 6}
  liveness: {periodSeconds: 30, timeoutSeconds: 10, failureThreshold: 6}

resources:
  requests: {cpu: 500m, memory: 512Mi}

# The name of the chart's objects. Defaults to the release name.
fullnameOverride: ""
podLabels: {}
podAnnotations: {}
nodeSelector: {}
affinity: {}
tolerations: []
topologySpreadConstraints: []
priorityClassName: ""
hostAliases: []
extraEnv: []
extraVolumes: []
extraVolumeMounts: []
