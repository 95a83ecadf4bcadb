apiVersion: v1
kind: Pod
metadata:
  name: {{ .Release.Name }}-test
  labels: {{ include "quorate.labels" (list . "test") }}
  annotations: { helm.sh/hook: test }
spec:
  {{- include "quorate.pod" . | nindent 2 }}
  restartPolicy: Never
  containers:
    - name: test
      {{- include "quorate.container" . | nindent 6 }}
      command:
        - sh
        - -ec
        - |
          topic=helm-test-$(date +%s%N)
          quorate topic create "$topic"
          trap 'quorate topic delete "$topic"' EXIT
          quorate pub "$topic" hello
          test "$(quorate read "$topic" --from earliest --exit -o raw)" = hello
      env:
        - { name: QUORATE_SERVER, value: {{ include "quorate.addresses" (list . .Values.replicas 50051) | quote }} }
  {{- if include "quorate.adminSecret" . }}
        {{- include "quorate.clientEnv" "test.key" | nindent 8 }}
      volumeMounts: [{ name: secret, mountPath: /secret }]
  volumes:
    {{- include "quorate.clientVolume" (list . "test.key") | nindent 4 }}
  {{- end }}
