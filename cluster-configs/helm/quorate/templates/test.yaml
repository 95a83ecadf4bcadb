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
  {{- with .Values.secret }}
        - { name: QUORATE_KEY_FILE, value: /secret/admin.key }
        - { name: QUORATE_CA_FILE, value: /secret/ca.pem }
      volumeMounts: [{ name: secret, mountPath: /secret }]
  volumes:
    - { name: secret, secret: { secretName: {{ quote . }} } }
  {{- end }}
