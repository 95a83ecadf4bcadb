{{- /* `lookup` finds nothing in a first installation, or without a connection to Kubernetes. */}}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name | dig "spec" "replicas" 0 | int }}
{{- if and (gt $running (int .Values.replicas)) (not .Values.skipScaleDownCheck) }}
{{- $labels := include "quorate.labels" (list . "scale-down") }}
{{- $addresses := include "quorate.addresses" (list . $running 9090) | splitList "," }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}-scale-down
  labels: {{ $labels }}
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  template:
    metadata:
      labels: {{ $labels }}
    spec:
      {{- include "quorate.pod" . | nindent 6 }}
      restartPolicy: Never
      containers:
        - name: check
          {{- include "quorate.container" . | nindent 10 }}
          # The script is inline, because this hook runs before the upgrade has changed any ConfigMap.
          command: [sh, -c, {{ .Files.Get "files/scale-down.sh" | replace "$" "$$" | quote }}]
          terminationMessagePolicy: FallbackToLogsOnError
          resources: { requests: { cpu: 100m }, limits: { memory: 128Mi } }
          env:
            - { name: DEPARTING, value: {{ slice $addresses (int .Values.replicas) | join " " | quote }} }
            - { name: REMAINING, value: {{ first $addresses | quote }} }
            - { name: WAIT_SECONDS, value: "60" }
          volumeMounts: [{ name: secret, mountPath: /secret }]
      volumes:
        - name: secret
          projected:
            # An open release has neither, and nor has one that an older chart has installed.
            sources:
              - configMap: { name: {{ .Release.Name }}-ca, optional: true }
              - secret: { name: {{ .Release.Name }}-credentials, optional: true, items: [{ key: metrics.key, path: metrics.key }] }
{{- end }}
