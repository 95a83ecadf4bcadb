{{- $labels := include "quorate.labels" (list . "broker") }}
{{- $isSecured := include "quorate.adminSecret" . }}
{{- $peers := include "quorate.addresses" (list . .Values.founders 50052) }}
{{- if lt (int .Values.replicas) (int .Values.founders) }}
{{- fail (printf "replicas: %v is less than founders (%v)" .Values.replicas .Values.founders) }}
{{- end }}
{{- if and (eq (int .Values.founders) 1) (gt (int .Values.replicas) 1) }}
{{- fail "founders: 1 allows one replica only: a sole founder that loses its volume would found a second cluster" }}
{{- end }}
{{- /* An upgrade with --reuse-values from an older chart has no `blobs`, `kafka`, `tier` or `zone`. */}}
{{- $kafka := .Values.kafka | default dict }}
{{- $blobs := .Values.blobs | default dict }}
{{- if and $blobs.store $blobs.claim }}
{{- fail "blobs: set either store or claim" }}
{{- end }}
{{- $tier := .Values.tier | default dict }}
{{- if and $tier.store $tier.claim }}
{{- fail "tier: set either store or claim" }}
{{- end }}
{{- with or $tier.store $tier.claim }}
{{- if has . (list $blobs.store $blobs.claim) }}
{{- fail "tier: use another prefix or claim than for blobs" }}
{{- end }}
{{- if and $.Values.encryptionSecret (not $tier.encryptionSecret) (not (hasKey $.Values.settings "tier.key_file")) }}
{{- fail "tier.encryptionSecret: brokers with encrypted volumes need a key for the tier too" }}
{{- end }}
{{- end }}
{{- $zone := .Values.zone | default dict }}
{{- $zoneFrom := $zone.from | default "" }}
{{- $zoneLabel := $zone.label | default "topology.kubernetes.io/zone" }}
{{- if and $zoneFrom (hasKey .Values.settings "node.zone") }}
{{- fail "zone.from: remove node.zone from settings" }}
{{- end }}
{{- if and .Values.holdUpgrade (hasKey .Values.settings "cluster.hold_upgrade") }}
{{- fail "holdUpgrade: remove cluster.hold_upgrade from settings" }}
{{- end }}
{{- if hasKey .Values.settings "cluster.insecure" }}
{{- fail "insecure: use this value instead of cluster.insecure in settings" }}
{{- end }}
{{- /* Loopback is for `kubectl port-forward`. */}}
{{- $names := list (include "quorate.serviceNames" (list . .Release.Name)) (include "quorate.serviceNames" (list . (printf "%s-nodes" .Release.Name))) "localhost,127.0.0.1" (get .Values.settings "tls.names") }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}
  labels: {{ $labels }}
data:
  start.sh: {{ .Files.Get "files/start.sh" | quote }}
  credentials.sh: {{ .Files.Get "files/credentials.sh" | quote }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
  labels: {{ $labels }}
spec:
  serviceName: {{ .Release.Name }}-nodes
  replicas: {{ .Values.replicas }}
  ordinals: { start: 1 }
  # No founder is ready before all of them run.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{ $labels }}
  template:
    metadata:
      labels: {{ include "quorate.accountLabels" (list . "broker") }}
    spec:
      {{- include "quorate.pod" . | nindent 6 }}
      {{- include "quorate.account" (include "quorate.accountName" .) | nindent 6 }}
      terminationGracePeriodSeconds: {{ mul 60 (add1 .Values.stopWaitMinutes) }}
      {{- if .Values.oneBrokerPerMachine }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector: { matchLabels: {{ $labels }} }
      {{- end }}
      topologySpreadConstraints:
        - topologyKey: {{ quote $zoneLabel }}
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: { matchLabels: {{ $labels }} }
      {{- if or $zoneFrom $isSecured }}
      # Containers of their own, so that the broker gets no token for the Kubernetes API.
      initContainers:
      {{- end }}
      {{- if $zoneFrom }}
        - name: zone
          {{- include "quorate.container" . | nindent 10 }}
          command: [sh, -c, {{ .Files.Get "files/zone.sh" | replace "$" "$$" | quote }}]
          terminationMessagePolicy: FallbackToLogsOnError
          resources: { requests: { cpu: 100m }, limits: { memory: 128Mi } }
          env:
            - { name: ZONE_FROM, value: {{ $zoneFrom }} }
            - { name: ZONE_LABEL, value: {{ quote $zoneLabel }} }
            - { name: NODE_NAME, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }
            {{- if eq $zoneFrom "pod" }}
            - { name: POD_ZONE, valueFrom: { fieldRef: { fieldPath: "metadata.labels['{{ $zoneLabel }}']" } } }
            {{- end }}
          volumeMounts:
            - { name: zone, mountPath: /zone }
            {{- if eq $zoneFrom "node" }}
            - { name: kubernetes, mountPath: /kubernetes }
            {{- end }}
      {{- end }}
      {{- if $isSecured }}
        - name: credentials
          {{- include "quorate.container" . | nindent 10 }}
          # A sidecar, which runs for as long as the broker does.
          restartPolicy: Always
          command: [sh, /config/credentials.sh]
          resources: { requests: { cpu: 10m }, limits: { memory: 128Mi } }
          env:
            - { name: POD_NAME, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
            - { name: RELEASE, value: {{ quote .Release.Name }} }
            - { name: NAMESPACE, value: {{ quote .Release.Namespace }} }
            {{- include "quorate.brokerClientEnv" . | nindent 12 }}
          volumeMounts:
            - { name: data, mountPath: /data }
            - { name: config, mountPath: /config }
            - { name: secret, mountPath: /secret }
            - { name: ca, mountPath: /ca }
            - { name: credentials, mountPath: /credentials }
            - { name: token, mountPath: /token }
      {{- end }}
      containers:
        - name: broker
          {{- include "quorate.container" . | nindent 10 }}
          command: [sh, /config/start.sh]
          {{- with list $blobs.secret $tier.secret | compact | uniq }}
          envFrom:
            {{- range . }}
            - { secretRef: { name: {{ quote . }} } }
            {{- end }}
          {{- end }}
          env:
            - { name: POD_NAME, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
            - { name: DOMAIN, value: {{ include "quorate.domain" . | quote }} }
            - { name: FOUNDERS, value: {{ quote .Values.founders }} }
            - { name: PEERS, value: {{ quote $peers }} }
            - name: VOTERS
              value: "{{ range $index, $peer := splitList "," $peers }}{{ if $index }},{{ end }}{{ add1 $index }}={{ $peer }}{{ end }}"
            - { name: INSECURE, value: {{ .Values.insecure | default false | quote }} }
            - { name: TLS_NAMES, value: {{ compact $names | join "," | quote }} }
            - { name: TRUSTED_PROXIES, value: {{ get .Values.settings "tls.trusted_proxies" | quote }} }
            - { name: ACCEPT_BLOB_EXPOSURE, value: {{ get .Values.settings "blobs.accept_exposure" | default false | quote }} }
            {{- include "quorate.brokerClientEnv" . | nindent 12 }}
            {{- if .Values.holdUpgrade }}
            - { name: HOLD_UPGRADE, value: "true" }
            {{- end }}
            {{- if $zoneFrom }}
            - { name: ZONE_FILE, value: /zone/name }
            {{- end }}
            {{- with $kafka.address }}
            - { name: KAFKA_ADDRESS, value: {{ quote . }} }
            {{- end }}
            {{- if .Values.encryptionSecret }}
            - { name: QUORATE_STORAGE_KEY_FILE, value: /encryption/master.key }
            {{- end }}
            {{- $defaults := dict "cluster.name" .Release.Name "limits.memory_bytes" (printf "%dMiB" (div .Values.memoryMiB 2)) }}
            {{- if or $blobs.store $blobs.claim }}
            {{- $_ := set $defaults "blobs.store" ($blobs.store | default "/blobs") }}
            {{- end }}
            {{- if or $tier.store $tier.claim }}
            {{- $_ := set $defaults "tier.store" ($tier.store | default "/tier") }}
            {{- end }}
            {{- if $tier.encryptionSecret }}
            {{- $_ := set $defaults "tier.key_file" "/tier-encryption/master.key" }}
            {{- end }}
            {{- range $key, $value := mergeOverwrite $defaults (omit .Values.settings "tls.names" "tls.trusted_proxies" "blobs.accept_exposure") }}
            - name: {{ printf "QUORATE_%s" $key | upper | replace "." "_" | quote }}
              value: {{ kindIs "string" $value | ternary $value (toJson $value) | replace "$" "$$" | quote }}
            {{- end }}
          ports:
            - { name: client, containerPort: 50051 }
            - { name: peer, containerPort: 50052 }
            - { name: metrics, containerPort: 9090 }
            {{- if $kafka.address }}
            - { name: kafka, containerPort: 9092 }
            {{- end }}
          resources:
            requests: { cpu: {{ quote .Values.cpu }} }
            limits: { memory: {{ .Values.memoryMiB }}Mi }
          # Kubernetes runs preStop after a failed probe too. A broker that hangs must not get the pod's grace period.
          startupProbe: { httpGet: { path: /livez, port: 9090 }, periodSeconds: 2, failureThreshold: 900, terminationGracePeriodSeconds: 30 }
          livenessProbe: { httpGet: { path: /livez, port: 9090 }, timeoutSeconds: 5, failureThreshold: 6, terminationGracePeriodSeconds: 30 }
          readinessProbe: { httpGet: { path: /readyz, port: 9090 }, timeoutSeconds: 5, periodSeconds: 5 }
          lifecycle:
            # The script is inline, because an upgrade or a rollback changes the ConfigMap before it stops this pod.
            preStop:
              exec:
                command:
                  - sh
                  - -c
                  - {{ .Files.Get "files/pre-stop.sh" | quote }}
                  - pre-stop
                  - "/readyz/replicas?wait={{ .Values.stopWaitMinutes }}m&reserve=5m"
                  - {{ mul 60 .Values.stopWaitMinutes | add 10 | quote }}
                  - {{ .Release.Name }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
                  - {{ include "quorate.domain" . }}
                  - kubernetes.default.svc.{{ .Values.clusterDomain }}
          volumeMounts:
            - { name: data, mountPath: /data }
            - { name: config, mountPath: /config }
            {{- if $blobs.claim }}
            - { name: blobs, mountPath: /blobs }
            {{- end }}
            {{- if $isSecured }}
            - { name: secret, mountPath: /secret }
            - { name: ca, mountPath: /ca }
            {{- end }}
            {{- if .Values.encryptionSecret }}
            - { name: encryption, mountPath: /encryption }
            {{- end }}
            {{- if $tier.claim }}
            - { name: tier, mountPath: /tier }
            {{- end }}
            {{- if $tier.encryptionSecret }}
            - { name: tier-encryption, mountPath: /tier-encryption }
            {{- end }}
            {{- if $zoneFrom }}
            - { name: zone, mountPath: /zone }
            {{- end }}
      volumes:
        - { name: config, configMap: { name: {{ .Release.Name }} } }
        {{- with $blobs.claim }}
        - { name: blobs, persistentVolumeClaim: { claimName: {{ quote . }} } }
        {{- end }}
        {{- if $isSecured }}
        - { name: secret, secret: { secretName: {{ include "quorate.adminSecret" . | quote }} } }
        - { name: ca, configMap: { name: {{ .Release.Name }}-ca } }
        - { name: credentials, secret: { secretName: {{ .Release.Name }}-credentials } }
        - { name: token, secret: { secretName: {{ .Release.Name }}-credentials-token } }
        {{- end }}
        {{- with .Values.encryptionSecret }}
        - { name: encryption, secret: { secretName: {{ quote . }}, defaultMode: 0440 } }
        {{- end }}
        {{- with $tier.claim }}
        - { name: tier, persistentVolumeClaim: { claimName: {{ quote . }} } }
        {{- end }}
        {{- with $tier.encryptionSecret }}
        - { name: tier-encryption, secret: { secretName: {{ quote . }}, defaultMode: 0440 } }
        {{- end }}
        {{- if $zoneFrom }}
        - { name: zone, emptyDir: { medium: Memory, sizeLimit: 1Mi } }
        {{- end }}
        {{- if eq $zoneFrom "node" }}
        - name: kubernetes
          projected:
            sources:
              - serviceAccountToken: { path: token, expirationSeconds: 3600 }
              - configMap: { name: kube-root-ca.crt, items: [{ key: ca.crt, path: ca.crt }] }
        {{- end }}
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        accessModes: [ReadWriteOnce]
        resources: { requests: { storage: {{ quote .Values.storage.size }} } }
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}
  labels: {{ $labels }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{ $labels }}
