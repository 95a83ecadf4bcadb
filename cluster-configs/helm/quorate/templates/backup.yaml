{{/* The pod of a backup or restore. Takes (list $ name keyFile script variables). */}}
{{- define "quorate.copyPod" -}}
{{- $chart := first . }}
{{- $isSecured := include "quorate.adminSecret" $chart }}
{{- $key := index . 2 -}}
metadata:
  labels: {{ include "quorate.accountLabels" (list $chart (index . 1)) }}
spec:
  {{- include "quorate.pod" $chart | nindent 2 }}
  {{- include "quorate.account" ($chart.Values.backup.serviceAccountName | default (include "quorate.accountName" $chart)) | nindent 2 }}
  restartPolicy: Never
  containers:
    - name: {{ index . 1 }}
      {{- include "quorate.container" $chart | nindent 6 }}
      command: [sh, -ec, {{ index . 3 | quote }}]
      resources: { limits: { memory: {{ quote $chart.Values.backup.memory }} } }
      {{- with $chart.Values.backup.secret }}
      envFrom: [{ secretRef: { name: {{ quote . }} } }]
      {{- end }}
      env:
        {{- range $name, $value := last . }}
        - { name: {{ $name }}, value: {{ toString $value | replace "$" "$$" | quote }} }
        {{- end }}
        - { name: QUORATE_SERVER, value: {{ include "quorate.addresses" (list $chart $chart.Values.founders 50051) | quote }} }
        {{- if $isSecured }}
        {{- include "quorate.clientEnv" $key | nindent 8 }}
        {{- end }}
        {{- if $chart.Values.backup.encryptionSecret }}
        - { name: MASTER_KEY_FILE, value: /encryption/master.key }
        {{- end }}
  {{- if or $isSecured $chart.Values.backup.encryptionSecret }}
      volumeMounts:
        {{- if $isSecured }}
        - { name: secret, mountPath: /secret }
        {{- end }}
        {{- if $chart.Values.backup.encryptionSecret }}
        - { name: encryption, mountPath: /encryption }
        {{- end }}
  volumes:
    {{- if $isSecured }}
    {{- include "quorate.clientVolume" (list $chart $key) | nindent 4 }}
    {{- end }}
    {{- with $chart.Values.backup.encryptionSecret }}
    - { name: encryption, secret: { secretName: {{ quote . }}, defaultMode: 0440 } }
    {{- end }}
  {{- end }}
{{- end }}

{{- $backup := .Values.backup }}
{{- if and $backup.location $backup.restoreFrom }}
{{- fail "backup.restoreFrom: leave backup.location empty until the restore has ended" }}
{{- else if $backup.location }}
{{- $variables := dict "LOCATION" $backup.location "KEEP" $backup.keep "ALERT_AFTER" ($backup.alertAfter | default "25h") }}
{{- if $backup.acceptExposure }}
{{- $_ := set $variables "ACCEPT_EXPOSURE" "true" }}
{{- else if and .Values.encryptionSecret (not $backup.encryptionSecret) }}
{{- fail "backup.encryptionSecret: the backups of encrypted volumes need a key too, and a new backup.location; or set backup.acceptExposure" }}
{{- end }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ .Release.Name }}-backup
  labels: {{ include "quorate.labels" (list . "backup") }}
spec:
  schedule: {{ quote $backup.schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      template:
        {{- include "quorate.copyPod" (list . "backup" "backup.key" (.Files.Get "files/backup.sh") $variables) | nindent 8 }}
{{- else if and $backup.restoreFrom (not $backup.restoreLater) }}
{{- $variables := dict "LOCATION" $backup.restoreFrom "OPTIONS" ($backup.restoreOptions | default "") }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}-restore
  labels: {{ include "quorate.labels" (list . "restore") }}
spec:
  # A second attempt would hide the report of the first.
  backoffLimit: 0
  template:
    {{- include "quorate.copyPod" (list . "restore" "admin.key" `set -f; exec quorate restore "$LOCATION" ${MASTER_KEY_FILE:+--master-key-file="$MASTER_KEY_FILE"} $OPTIONS` $variables) | nindent 4 }}
{{- end }}
