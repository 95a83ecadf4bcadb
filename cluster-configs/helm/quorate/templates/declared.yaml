{{- if and .Values.declared (not (include "quorate.declaredPostponedBy" .)) }}
{{- $isSecured := include "quorate.adminSecret" . }}
{{- $labels := include "quorate.labels" (list . "apply") }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-declared
  labels: {{ $labels }}
data:
  resources.toml: {{ toJson .Values.declared }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}-apply
  labels: {{ $labels }}
  annotations: { helm.sh/hook: "post-install,post-upgrade", helm.sh/hook-delete-policy: before-hook-creation }
spec:
  backoffLimit: 2
  template:
    metadata:
      labels: {{ $labels }}
    spec:
      {{- include "quorate.pod" . | nindent 6 }}
      restartPolicy: Never
      containers:
        - name: apply
          {{- include "quorate.container" . | nindent 10 }}
          # The brokers may still be starting.
          command: [quorate, apply, -f, /declared/resources.toml, --timeout, 2m]
          env:
            - { name: QUORATE_SERVER, value: {{ include "quorate.addresses" (list . .Values.founders 50051) | quote }} }
            {{- if $isSecured }}
            {{- include "quorate.clientEnv" "declared.key" | nindent 12 }}
            {{- end }}
          volumeMounts:
            - { name: declared, mountPath: /declared }
            {{- if $isSecured }}
            - { name: secret, mountPath: /secret }
            {{- end }}
      volumes:
        - { name: declared, configMap: { name: {{ .Release.Name }}-declared } }
        {{- if $isSecured }}
        {{- include "quorate.clientVolume" (list . "declared.key") | nindent 8 }}
        {{- end }}
{{- end }}
