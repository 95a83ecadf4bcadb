{{/* Labels of a component. Takes (list $ "broker"). */}}
{{- define "quorate.labels" -}}
{{ dict "app.kubernetes.io/name" "quorate" "app.kubernetes.io/instance" (first .).Release.Name "app.kubernetes.io/component" (last .) | toJson }}
{{- end }}

{{/* DNS domain of the brokers. */}}
{{- define "quorate.domain" -}}
{{ .Release.Name }}-nodes.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* Addresses of the first brokers, separated by commas. Takes (list $ count port). */}}
{{- define "quorate.addresses" -}}
{{- $chart := first . }}
{{- range until (int (index . 1)) }}{{ if . }},{{ end }}{{ $chart.Release.Name }}-{{ add1 . }}.{{ include "quorate.domain" $chart }}:{{ last $ }}{{ end }}
{{- end }}

{{- define "quorate.pod" -}}
automountServiceAccountToken: false
# Service links would set QUORATE_… variables, which the program reads as settings.
enableServiceLinks: false
imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
nodeSelector: {{ toJson .Values.nodeSelector }}
tolerations: {{ toJson .Values.tolerations }}
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: { type: RuntimeDefault }
{{- end }}

{{- define "quorate.container" -}}
image: {{ required "image: name the image built from cluster-configs/docker/Dockerfile" .Values.image | quote }}
securityContext: { readOnlyRootFilesystem: true, allowPrivilegeEscalation: false, capabilities: { drop: [ALL] } }
{{- end }}

{{/* Name of the service account; empty for the namespace's default account. */}}
{{- define "quorate.accountName" -}}
{{- $account := .Values.serviceAccount | default dict }}
{{- if $account.name }}{{ $account.name }}{{ else if $account.create }}{{ .Release.Name }}{{ end }}
{{- end }}

{{/* The fields of a pod that name its service account. Takes the name. */}}
{{- define "quorate.account" -}}
{{- with . -}}
serviceAccountName: {{ quote . }}
# Kubernetes fills in this alias. Unless Helm manages it too, it would keep an account that an upgrade removes.
serviceAccount: {{ quote . }}
{{- end }}
{{- end }}

{{/* Labels of a pod that uses the service account. Not for selectors, which are immutable. Takes (list $ "broker"). */}}
{{- define "quorate.accountLabels" -}}
{{- $account := (first .).Values.serviceAccount | default dict }}
{{- merge (include "quorate.labels" . | fromJson) ($account.podLabels | default dict) | toJson }}
{{- end }}

{{/* The value that postpones `declared`, if any. A restore or a mirror cannot import a topic that exists already. */}}
{{- define "quorate.declaredPostponedBy" -}}
{{- $mirror := .Values.mirror | default dict }}
{{- if .Values.backup.restoreFrom }}backup.restoreFrom{{ else if and $mirror.from (not $mirror.applyDeclared) }}mirror.from{{ end }}
{{- end }}

{{/* Name of the Secret with the administrator's key; empty for an open release. */}}
{{- define "quorate.adminSecret" -}}
{{- if .Values.secret }}{{ .Values.secret }}{{ else if not .Values.insecure }}{{ .Release.Name }}-admin{{ end }}
{{- end }}

{{/* The names under which pods reach a Service, separated by commas. Takes (list $ service). */}}
{{- define "quorate.serviceNames" -}}
{{- $chart := first . }}
{{- $qualified := printf "%s.%s" (last .) $chart.Release.Namespace -}}
{{ last . }},{{ $qualified }},{{ $qualified }}.svc,{{ $qualified }}.svc.{{ $chart.Values.clusterDomain }}
{{- end }}

{{/* A name in the certificate of every broker. A certificate of the operator's own is shared by all pods. */}}
{{- define "quorate.serverName" -}}
{{- if get .Values.settings "tls.certificate_file" }}{{ .Release.Name }}-1.{{ include "quorate.domain" . }}{{ else }}nodes.quorate.internal{{ end }}
{{- end }}

{{/* The environment variables of a client that mounts "quorate.clientVolume" at /secret. Takes the key's file. */}}
{{- define "quorate.clientEnv" -}}
- { name: QUORATE_KEY_FILE, value: /secret/{{ . }} }
- { name: QUORATE_CA_FILE, value: /secret/ca.pem }
{{- end }}

{{/* A volume with ca.pem and one key. Its pod starts once both are published. Takes (list $ "backup.key"). */}}
{{- define "quorate.clientVolume" -}}
{{- $chart := first . }}
{{- $secret := eq (last .) "admin.key" | ternary (include "quorate.adminSecret" $chart) (printf "%s-credentials" $chart.Release.Name) -}}
- name: secret
  projected:
    sources:
      - configMap: { name: {{ $chart.Release.Name }}-ca, items: [{ key: ca.pem, path: ca.pem }] }
      - secret: { name: {{ quote $secret }}, items: [{ key: {{ last . }}, path: {{ last . }} }] }
{{- end }}

{{/* The environment variables with which commands in a broker's pod reach the cluster. */}}
{{- define "quorate.brokerClientEnv" -}}
- { name: QUORATE_SERVER, value: "127.0.0.1:50051" }
{{- if include "quorate.adminSecret" . }}
- { name: QUORATE_KEY_FILE, value: /secret/admin.key }
- { name: QUORATE_CA_FILE, value: /data/ca.pem }
- { name: QUORATE_SERVER_NAME, value: {{ include "quorate.serverName" . | quote }} }
{{- end }}
{{- end }}
