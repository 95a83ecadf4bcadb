{{- if .Values.monitoring.enabled }}
{{- $cluster := printf "%s/%s" .Release.Namespace .Release.Name }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ .Release.Name }}
  labels: {{ toJson .Values.monitoring.labels }}
spec:
  # Names the job "quorate", as the dashboard expects.
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels: {{ include "quorate.labels" (list . "broker") }}
  endpoints:
    - port: metrics
      interval: 15s
      relabelings: [{ action: replace, targetLabel: quorate_cluster, replacement: {{ quote $cluster }} }]
      {{- if include "quorate.adminSecret" . }}
      scheme: https
      tlsConfig:
        ca: { configMap: { name: {{ .Release.Name }}-ca, key: ca.pem } }
        serverName: {{ include "quorate.serverName" . | quote }}
      authorization: { credentials: { name: {{ .Release.Name }}-credentials, key: metrics.key } }
      {{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ .Release.Name }}
  labels: {{ toJson .Values.monitoring.labels }}
{{- $own := printf `namespace=%q, service="%s-nodes"` .Release.Namespace .Release.Name }}
{{- /* The Prometheus Operator routes an alert by its namespace, which an aggregation would drop. */}}
{{- $labels := printf `labels: { namespace: %q, service: "%s-nodes",` .Release.Namespace .Release.Name }}
spec: {{ .Files.Get "files/alerts.yml" | replace `job="quorate"` $own | replace "labels: {" $labels | nindent 2 }}
    - name: quorate-pods
      rules:
        # A pod that can't be scheduled is no target, so QuorateNodeDown misses it.
        - alert: QuoratePodMissing
          expr: (count(up{ {{- $own -}} }) or vector(0)) < {{ .Values.replicas }}
          for: 2m
          {{ $labels }} quorate_cluster: {{ quote $cluster }}, severity: page }
          annotations:
            summary: "A broker of {{ $cluster }} isn't scheduled"
            action: Run `kubectl describe pod` for the pending pod.
            runbook: docs/operating/alerts.md#quoratepodmissing
            runbook_url: >-
              {{ "{{ with $externalLabels.quorate_docs_url }}{{ . }}" -}}
              /docs/operating/alerts.md#quoratepodmissing{{ "{{ end }}" }}
        {{- if .Values.backup.location }}
        # QuorateBackupLate needs a first run.
        - alert: QuorateBackupMissing
          expr: max(quorate_backup_age_seconds{ {{- $own -}} }) == 0
          for: {{ .Values.backup.alertAfter | default "25h" }}
          {{ $labels }} quorate_cluster: {{ quote $cluster }}, severity: ticket }
          annotations:
            summary: "{{ $cluster }} has never been backed up"
            action: Read the log of the last pod of the CronJob {{ .Release.Name }}-backup.
            runbook: docs/operating/alerts.md#quoratebackupmissing
            runbook_url: >-
              {{ "{{ with $externalLabels.quorate_docs_url }}{{ . }}" -}}
              /docs/operating/alerts.md#quoratebackupmissing{{ "{{ end }}" }}
        {{- end }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-dashboard
  labels: { grafana_dashboard: "1" }
data:
  quorate.json: {{ .Files.Get "files/quorate.json" | quote }}
{{- end }}
