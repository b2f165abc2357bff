apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "comity.metadata" . | nindent 2 }}
spec:
  # Never run more than one replica.
  replicas: 1
  # With OrderedReady, an upgrade would not replace a pod that is failing because of an invalid setting.
  podManagementPolicy: Parallel
  serviceName: {{ include "comity.name" . | quote }}
  selector:
    matchLabels:
      {{- include "comity.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- merge (include "comity.labels" . | fromYaml) .Values.podLabels | toYaml | nindent 8 }}
      annotations:
        checksum/config: {{ include (print .Template.BasePath "/configmap.yaml") . | sha256sum | quote }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      serviceAccountName: {{ include "comity.serviceAccount" . }}
      automountServiceAccountToken: {{ .Values.serviceAccount.automountToken }}
      # Service links would add environment variables that start with COMITY_, the prefix that Comity itself uses.
      enableServiceLinks: false
      terminationGracePeriodSeconds: 60
      securityContext:
        {{- toYaml .Values.podSecurityContext | nindent 8 }}
      {{- range $key := list "imagePullSecrets" "nodeSelector" "affinity" "tolerations" "topologySpreadConstraints"
        "priorityClassName" "hostAliases" }}
      {{- with get $.Values $key }}
      {{- dict $key . | toYaml | nindent 6 }}
      {{- end }}
      {{- end }}
      containers:
        - name: node
          image: {{ include "comity.image" .Values.image | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [/etc/comity/pod, start]
          terminationMessagePolicy: FallbackToLogsOnError
          {{- with .Values.extraEnv }}
          env:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          ports:
            - {name: workers, containerPort: {{ .Values.workers.port }}}
            - {name: metrics, containerPort: {{ .Values.metrics.port }}}
            {{- if ne .Values.partners.address "none" }}
            - {name: partners, containerPort: {{ .Values.partners.port }}}
            {{- end }}
            {{- if .Values.webUi.host }}
            - {name: web, containerPort: {{ .Values.webUi.port }}}
            {{- end }}
          {{- range $kind, $timing := .Values.probes }}
          {{ $kind }}Probe:
            httpGet: {path: /healthz, port: metrics}
            {{- toYaml $timing | nindent 12 }}
          {{- end }}
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            {{- toYaml .Values.securityContext | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/comity}
            - {name: config, mountPath: /etc/comity, readOnly: true}
            {{- if .Values.secretFiles }}
            - {name: secrets, mountPath: /etc/comity-secrets, readOnly: true}
            - {name: private, mountPath: /run/comity}
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: config
          configMap: {name: {{ include "comity.name" . | quote }}, defaultMode: 0555}
        {{- with .Values.secretFiles }}
        - name: secrets
          projected:
            defaultMode: 0440
            sources:
              {{- range $setting, $secret := . }}
              - secret:
                  name: {{ $secret.name | quote }}
                  items: [{key: {{ $secret.key | quote }}, path: {{ $setting | quote }}}]
              {{- end }}
        - name: private
          emptyDir: {medium: Memory, sizeLimit: 8Mi}
        {{- end }}
        {{- with .Values.persistence.existingClaim }}
        - name: data
          persistentVolumeClaim: {claimName: {{ quote . }}}
        {{- end }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  {{- if not .Values.persistence.existingClaim }}
  {{- $missing := "Set persistence.storageClass to synchronously replicated block storage. See values.yaml." }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        # ReadWriteOnce would let two pods on one machine mount the volume.
        accessModes: [ReadWriteOncePod]
        storageClassName: {{ required $missing .Values.persistence.storageClass | quote }}
        resources:
          requests: {storage: {{ .Values.persistence.size | quote }}}
  {{- end }}
