{{- $account := .Values.serviceAccount | default dict }}
{{- $name := include "quorate.accountName" . }}
{{- $labels := include "quorate.labels" (list . "broker") }}
{{- if $account.create }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ quote $name }}
  labels: {{ $labels }}
  annotations: {{ $account.annotations | default dict | toJson }}
automountServiceAccountToken: false
{{- else if $account.annotations }}
{{- fail "serviceAccount.annotations: set serviceAccount.create, or annotate the existing account yourself" }}
{{- end }}
{{- $zone := .Values.zone | default dict }}
{{- if and (eq ($zone.from | default "") "node") (dig "createRole" true $zone) }}
{{- if not $name }}
{{- fail "zone.from: node needs serviceAccount.create or serviceAccount.name, so that the namespace's default account gets no role" }}
{{- end }}
{{- /* These objects have no namespace. No namespace or release has a colon in its name, so releases cannot collide. */}}
{{- $role := printf "quorate:%s:%s:zone" .Release.Namespace .Release.Name | quote }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $role }}
  labels: {{ $labels }}
rules: [{ apiGroups: [""], resources: [nodes], verbs: [get] }]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $role }}
  labels: {{ $labels }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $role }} }
subjects: [{ kind: ServiceAccount, name: {{ quote $name }}, namespace: {{ quote .Release.Namespace }} }]
{{- end }}
