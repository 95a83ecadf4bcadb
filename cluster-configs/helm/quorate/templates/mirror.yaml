{{- $mirror := .Values.mirror | default dict }}
{{- if $mirror.from }}
{{- if .Values.backup.restoreFrom }}
{{- fail "mirror.from: leave it empty until the restore has ended; a restored topic cannot become a mirror" }}
{{- end }}
{{- if and $mirror.applyDeclared (or (not $mirror.topics) (has "*" $mirror.topics)) }}
{{- fail "mirror.applyDeclared: limit mirror.topics to topics that aren't declared" }}
{{- end }}
{{- if and $mirror.serverName (not $mirror.secret) }}
{{- fail "mirror.serverName: it needs the source's ca.pem in mirror.secret" }}
{{- end }}
{{- $isSecured := include "quorate.adminSecret" . }}
{{- $labels := include "quorate.labels" (list . "mirror") }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name }}-mirror
  labels: {{ $labels }}
spec:
  # A second instance would be safe, but would double the traffic between the clusters.
  replicas: 1
  strategy: { type: Recreate }
  selector:
    matchLabels: {{ $labels }}
  template:
    metadata:
      labels: {{ include "quorate.accountLabels" (list . "mirror") }}
    spec:
      {{- include "quorate.pod" . | nindent 6 }}
      {{- include "quorate.account" (include "quorate.accountName" .) | nindent 6 }}
      containers:
        - name: mirror
          {{- include "quorate.container" . | nindent 10 }}
          command:
            - sh
            - -c
            - {{ .Files.Get "files/mirror.sh" | quote }}
            - mirror
            - {{ printf "--sync-every=%s" ($mirror.syncEvery | default "10s") | quote }}
            {{- range $mirror.topics }}
            - {{ printf "--topic=%s" . | quote }}
            {{- end }}
            {{- if $mirror.acceptGap }}
            - --accept-gap
            {{- end }}
            {{- if $mirror.acceptExposure }}
            - --accept-exposure
            {{- end }}
          terminationMessagePolicy: FallbackToLogsOnError
          resources:
            requests: { cpu: {{ $mirror.cpu | default "250m" | quote }} }
            limits: { memory: {{ $mirror.memory | default "1Gi" | quote }} }
          env:
            - { name: XDG_CONFIG_HOME, value: /contexts }
            - { name: SOURCE, value: {{ quote $mirror.from }} }
            {{- if $mirror.secret }}
            - { name: SOURCE_SECRET, value: /source }
            {{- end }}
            {{- with $mirror.serverName }}
            - { name: SOURCE_SERVER_NAME, value: {{ quote . }} }
            {{- end }}
            - { name: QUORATE_SERVER, value: {{ include "quorate.addresses" (list . .Values.founders 50051) | quote }} }
            {{- if $isSecured }}
            {{- include "quorate.clientEnv" "admin.key" | nindent 12 }}
            {{- end }}
          volumeMounts:
            - { name: contexts, mountPath: /contexts }
            {{- if $mirror.secret }}
            - { name: source, mountPath: /source }
            {{- end }}
            {{- if $isSecured }}
            - { name: secret, mountPath: /secret }
            {{- end }}
      volumes:
        - { name: contexts, emptyDir: { medium: Memory, sizeLimit: 1Mi } }
        {{- with $mirror.secret }}
        - name: source
          secret:
            secretName: {{ quote . }}
            items: [{ key: mirror.key, path: mirror.key }, { key: ca.pem, path: ca.pem }]
        {{- end }}
        {{- if $isSecured }}
        {{- include "quorate.clientVolume" (list . "admin.key") | nindent 8 }}
        {{- end }}
{{- end }}
