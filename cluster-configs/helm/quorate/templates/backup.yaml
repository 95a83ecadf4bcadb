{{- if .Values.backup.location }}
{{- $labels := include "quorate.labels" (list . "backup") }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ .Release.Name }}-backup
  labels: {{ $labels }}
spec:
  schedule: {{ quote .Values.backup.schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      template:
        metadata:
          labels: {{ $labels }}
        spec:
          {{- include "quorate.pod" . | nindent 10 }}
          restartPolicy: Never
          containers:
            - name: backup
              {{- include "quorate.container" . | nindent 14 }}
              command: [sh, -ec, 'quorate backup create "$LOCATION"; quorate backup prune "$LOCATION" --keep "$KEEP"']
              resources: { limits: { memory: {{ quote .Values.backup.memory }} } }
              {{- with .Values.backup.secret }}
              envFrom: [{ secretRef: { name: {{ quote . }} } }]
              {{- end }}
              env:
                - { name: LOCATION, value: {{ .Values.backup.location | replace "$" "$$" | quote }} }
                - { name: KEEP, value: {{ quote .Values.backup.keep }} }
                - { name: QUORATE_SERVER, value: {{ include "quorate.addresses" (list . .Values.founders 50051) | quote }} }
          {{- with .Values.secret }}
                - { name: QUORATE_KEY_FILE, value: /secret/backup.key }
                - { name: QUORATE_CA_FILE, value: /secret/ca.pem }
              volumeMounts: [{ name: secret, mountPath: /secret }]
          volumes:
            - name: secret
              secret:
                secretName: {{ quote . }}
                items: [{ key: backup.key, path: backup.key }, { key: ca.pem, path: ca.pem }]
          {{- end }}
{{- end }}
