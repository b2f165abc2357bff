# Runs a single Comity node that can survive the loss of its machine, as a one-pod StatefulSet on a synchronously
# replicated volume. Requires Kubernetes 1.32 or later and a CSI driver that supports ReadWriteOncePod and fsGroup.
# If you use Helm, prefer the chart in deploy/helm/comity, which can take over this volume. See docs/kubernetes.md.
#
# STORAGE REQUIREMENTS
#   Use an ext4 or XFS block device that acknowledges a sync only after its replicas have the data.
#   Suitable: Azure managed disks (ZRS across zones, LRS within one data center), Google regional persistent disks,
#   Amazon EBS (within one zone), Ceph RBD, and DRBD with protocol C.
#   Not suitable: local disks, NFS, SMB, asynchronous mirrors, and snapshots.
#   Replication does not replace backups.
#
# INITIAL SETUP
#   Build and push an image from deploy/Dockerfile. Set both `image` fields and `storageClassName` below, and then run:
#
#     kubectl apply -f deploy/kubernetes.yaml
#     kubectl exec -it comity-0 -c prepare -- bash
#     comity init clinic.example --listen 0.0.0.0:4001 --address node.clinic.example:4001
#
#   Once you have set up your coalitions, move home/keys/organization.pem off the volume. For commands that sign for
#   the organization, such as `policy publish`, pipe the key to `kubectl exec -i` and pass `--organization-key -`. The
#   pod sees the key while the command runs, but doesn't store it. To avoid a key file altogether,
#   pass `--organization-key ADDRESS`. In that case, the image must include either your vendor's signing program, or
#   your vendor's PKCS#11 module and the `pkcs11` extra.
#
#   After `init`, create the file that allows the node to start:
#
#     sync && touch ~/start
#
#   To run other commands, such as `comity coalition invite` or `join`, open a shell with
#   `kubectl exec -it comity-0 -c node -- bash`. If a command requires the node to be stopped, remove ~/start and run
#   `kubectl delete pod comity-0`. The new pod does not start the node until you create ~/start again.
#
# RECOVERING FROM A MACHINE FAILURE
#   Kubernetes does not start a replacement pod until it knows that the original pod has stopped.
#   1. Power off the machine, and confirm that it stays off. An unresponsive machine may still be running.
#   2. kubectl taint nodes MACHINE node.kubernetes.io/out-of-service=nodeshutdown:NoExecute
#   3. The pod starts on another machine with the same volume. Remove the taint once the old machine is repaired.
#   You can automate these steps, as long as the automation powers off the machine first.
#
# NEVER force-delete the pod, delete the machine's Node object, or set the taint while the machine may still be running.
#   Kubernetes would start a second pod with the same keys, and the store's lock does not work across machines.
#   - If the storage rejects the old machine's writes, the old node stops at its next write and sends no new records.
#   - If both machines write to the volume, they corrupt it.
#   - If each has its own replica, they sign conflicting records. Partners can prove this and ignore your votes.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: comity
spec:
  # Never run more than one replica.
  replicas: 1
  serviceName: comity
  selector:
    matchLabels: {app.kubernetes.io/name: comity}
  template:
    metadata:
      labels: {app.kubernetes.io/name: comity}
    spec:
      automountServiceAccountToken: false
      # Service links would add environment variables that start with COMITY_, the prefix that Comity itself uses.
      enableServiceLinks: false
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        # A new volume is owned by root. Setting fsGroup lets the node's user write to it.
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      initContainers:
        - name: prepare
          image: registry.example/comity-node
          # fsGroup can make all files group-accessible, but the node refuses to start if others can read its keys.
          command:
            - sh
            - -ec
            - |
              trap 'exit 1' TERM
              if [ -d "$COMITY_HOME" ]; then chmod -R go-rwx "$COMITY_HOME"; fi
              [ -e "$HOME/start" ] || echo "The node starts when the file $HOME/start exists."
              until [ -e "$HOME/start" ]; do sleep 1; done
          securityContext: &confined
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts: &mounts
            - {name: data, mountPath: /var/lib/comity}
      containers:
        - name: node
          image: registry.example/comity-node
          args: [node, start]
          ports:
            - {name: partners, containerPort: 4001}
            - {name: workers, containerPort: 8411}
          # A node without a quorum still passes the probes, because restarting it would not help.
          # The startup probe allows extra time, because upgrading the store can be slow.
          startupProbe:
            exec: &answers
              command: [comity, node, status, --json]
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 180
          livenessProbe:
            exec: *answers
            periodSeconds: 30
            timeoutSeconds: 10
            failureThreshold: 3
          resources:
            requests: {cpu: 500m, memory: 512Mi}
          securityContext: *confined
          volumeMounts: *mounts
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        # ReadWriteOnce would let two pods on one machine mount the volume.
        accessModes: [ReadWriteOncePod]
        storageClassName: replicated
        resources:
          # Shared tables can use up to `shares_bytes_max`, 20 GB by default. The rest is for records and backups.
          # Kubernetes rejects size changes on an existing StatefulSet. To resize, keep your original value here and
          # expand the PersistentVolumeClaim instead.
          requests: {storage: 50Gi}
---
# Workers connect to the node through this service. Add the following to node.toml, replacing `default` with your
# namespace, and issue tokens with `comity worker issue`:
#
#     [workers]
#     listen = "0.0.0.0:8411"
#     names = ["comity.default.svc"]
apiVersion: v1
kind: Service
metadata:
  name: comity
spec:
  selector: {app.kubernetes.io/name: comity}
  ports:
    - {name: workers, port: 8411, targetPort: workers}
---
# Partners connect through this service, using the hostname you passed to --address. The hostname stays the same
# when the pod moves. Set the type to LoadBalancer to expose the port. If the node only makes outbound connections,
# you don't need this service or --address.
apiVersion: v1
kind: Service
metadata:
  name: comity-partners
spec:
  type: ClusterIP
  selector: {app.kubernetes.io/name: comity}
  ports:
    - {name: partners, port: 4001, targetPort: partners}
