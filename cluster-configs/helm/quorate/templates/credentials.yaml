{{- if include "quorate.adminSecret" . }}
{{- $labels := include "quorate.labels" (list . "credentials") }}
{{- $name := printf "%s-credentials" .Release.Name }}
{{- if not .Values.secret }}
{{- /* `lookup` finds nothing in a first installation, or without a connection to Kubernetes. */}}
{{- $key := lookup "v1" "Secret" .Release.Namespace (include "quorate.adminSecret" .) | dig "data" "admin.key" "" }}
{{- if and (not $key) (lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name) }}
{{- fail (printf "insecure: this release has no administrator's key (Secret %s), and nothing was changed. If its cluster is open, upgrade with --set insecure=true. If it is secured, put its key into a Secret as admin.key, and upgrade with --set secret=NAME" (include "quorate.adminSecret" .)) }}
{{- end }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "quorate.adminSecret" . }}
  labels: {{ $labels }}
  # The volumes outlive the release, and so must their key.
  annotations: { helm.sh/resource-policy: keep }
# A tool that renders the chart without `lookup` gets another key each time, and must not replace the cluster's.
immutable: true
data:
  admin.key: {{ $key | default (printf "qk_%s" (randAlphaNum 48) | b64enc) | quote }}
{{- end }}
---
# The first broker's pod fills this ConfigMap and the next Secret: see files/credentials.sh.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-ca
  labels: {{ $labels }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{ $labels }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  labels: {{ $labels }}
automountServiceAccountToken: false
---
# A projected token would be that of the pod's account, which other pods of the namespace may share.
apiVersion: v1
kind: Secret
type: kubernetes.io/service-account-token
metadata:
  name: {{ $name }}-token
  labels: {{ $labels }}
  annotations: { kubernetes.io/service-account.name: {{ $name }} }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  labels: {{ $labels }}
rules:
  - { apiGroups: [""], resources: [configmaps], resourceNames: [{{ .Release.Name }}-ca], verbs: [patch] }
  - { apiGroups: [""], resources: [secrets], resourceNames: [{{ $name }}], verbs: [patch] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  labels: {{ $labels }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }} }
subjects: [{ kind: ServiceAccount, name: {{ $name }}, namespace: {{ quote .Release.Namespace }} }]
{{- else if lookup "v1" "Secret" .Release.Namespace (printf "%s-admin" .Release.Name) }}
{{- fail (printf "insecure: the cluster of this release is secured, and its pods would lose their keys. Also set secret=%s-admin. If the cluster is open or gone, delete that Secret instead" .Release.Name) }}
{{- end }}
