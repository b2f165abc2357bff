# One Comity node that survives its machine: a StatefulSet of one pod, on a synchronously replicated volume.
# It needs Kubernetes 1.32 or later, and a CSI driver that supports ReadWriteOncePod and fsGroup.
#
# THE VOLUME must be a block device that confirms a sync only when its replicas have the data, with ext4 or XFS.
#   These qualify: Azure managed disks (ZRS across zones, LRS in one data center), Google's regional persistent disks,
#   Amazon EBS (in one zone), Ceph RBD, and DRBD with protocol C.
#   These do not: local disks, NFS and SMB, asynchronous mirrors, and snapshots. Keep making backups as well.
#
# THE FIRST START. Build and push the image of deploy/Dockerfile. Set both `image` lines and `storageClassName`.
#
#     kubectl apply -f deploy/kubernetes.yaml
#     kubectl exec -it comity-0 -c prepare -- bash
#     comity init clinic.example --closed --listen 0.0.0.0:4001 --address node.clinic.example:4001
#
#   Once you have set up your coalitions, move home/keys/organization.pem off the volume. Or avoid that file with
#   `--organization-key ADDRESS`: add your vendor's program, or its module and the extra `pkcs11`, to the image.
#   Commands that sign for the organization, such as `policy publish`, need the key file back while they run.
#   After `init`, let the node start:
#
#     touch ~/start && sync
#
#   Run other commands, such as `comity coalition invite` or `join`, with `kubectl exec -it comity-0 -c node -- bash`.
#   For a command that needs a stopped node, remove ~/start and run `kubectl delete pod comity-0`. The new pod waits.
#
# IF THE MACHINE DIES, Kubernetes starts no second pod until it knows that the first one has ended.
#   1. Power the machine off, and check that it stays off. A machine that does not answer may still run.
#   2. kubectl taint nodes MACHINE node.kubernetes.io/out-of-service=nodeshutdown:NoExecute
#   3. The pod starts on another machine, with the same volume. Remove the taint when the old machine is repaired.
#   A tool may do this for you, if it powers the machine off first.
#
# NEVER force-delete the pod, delete the machine's Node object or set the taint while the machine may still run.
#   Kubernetes then starts a second pod with the same keys, and the lock of the store holds only on one machine.
#   - If the storage rejects the old machine's writes, the old node stops at its next write, and sends no new record.
#   - If both machines write to the volume, they corrupt it.
#   - If each has its own replica, they contradict each other. Partners can prove that, and discount your votes.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: comity
spec:
  # Never more than one.
  replicas: 1
  serviceName: comity
  selector:
    matchLabels: {app.kubernetes.io/name: comity}
  template:
    metadata:
      labels: {app.kubernetes.io/name: comity}
    spec:
      automountServiceAccountToken: false
      # The variables for these services would begin with COMITY_, like Comity's own.
      enableServiceLinks: false
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        # A new volume belongs to root. With fsGroup, the node's user can write to it.
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      initContainers:
        - name: prepare
          image: registry.example/comity-node
          # fsGroup can open all files to the group, and the node does not start with keys that others can read.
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
          # A node without a quorum is healthy, because a restart would not help. An upgrade of the store may take long.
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
    - metadata:
        name: data
      spec:
        # ReadWriteOnce would let two pods on one machine mount the volume.
        accessModes: [ReadWriteOncePod]
        storageClassName: replicated
        resources:
          # Shared tables can use up to `shares_bytes_max`, 20 GB by default. The rest is for records and backups.
          # Kubernetes rejects a new size for an existing StatefulSet: keep your old value here, and expand the claim.
          requests: {storage: 50Gi}
---
# Workers reach the node here. Add this to node.toml, with your namespace, and issue tokens with `comity worker issue`:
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
# Partners reach the node here, at the name that you gave as --address. That name stays when the pod moves.
# Set the type to LoadBalancer to open the port. A node that only dials out needs neither this service nor --address.
apiVersion: v1
kind: Service
metadata:
  name: comity-partners
spec:
  type: ClusterIP
  selector: {app.kubernetes.io/name: comity}
  ports:
    - {name: partners, port: 4001, targetPort: partners}
