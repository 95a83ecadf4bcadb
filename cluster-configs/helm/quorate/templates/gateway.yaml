{{- if .Values.gateway.enabled }}
{{- $labels := include "quorate.labels" (list . "gateway") }}
{{- $isSecured := include "quorate.adminSecret" . }}
{{- $name := printf "%s-gateway" .Release.Name }}
{{- if and $isSecured (not .Values.gateway.tlsSecret) }}
{{- $files := lookup "v1" "Secret" .Release.Namespace $name | dig "data" dict }}
{{- if not $files }}
{{- /* The cluster's CA signs only nodes. This CA's key is discarded, and like the nodes' the certificate needs no renewal. */}}
{{- $ca := genCAWithKey (printf "%s authority" $name) 36500 (genPrivateKey "ecdsa") }}
{{- $names := printf "%s,localhost" (include "quorate.serviceNames" (list . $name)) | splitList "," | compact }}
{{- $own := genSignedCertWithKey $name (list "127.0.0.1") $names 36500 $ca (genPrivateKey "ecdsa") }}
{{- $files = dict "ca.crt" (b64enc $ca.Cert) "tls.crt" (b64enc $own.Cert) "tls.key" (b64enc $own.Key) }}
{{- end }}
apiVersion: v1
kind: Secret
type: kubernetes.io/tls
metadata:
  name: {{ $name }}
  labels: {{ $labels }}
# A tool that renders the chart without `lookup` gets another CA each time, and must not replace the one that clients trust.
immutable: true
data: {{ toJson $files }}
---
{{- end }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name }}-gateway
  labels: {{ $labels }}
spec:
  selector:
    matchLabels: {{ $labels }}
  template:
    metadata:
      labels: {{ $labels }}
    spec:
      {{- include "quorate.pod" . | nindent 6 }}
      containers:
        - name: gateway
          {{- include "quorate.container" . | nindent 10 }}
          ports: [{ name: client, containerPort: 8080 }]
          readinessProbe: { tcpSocket: { port: 8080 } }
          # Gives load balancers time to take the pod out.
          lifecycle: { preStop: { sleep: { seconds: 5 } } }
          resources:
            requests: { cpu: {{ quote .Values.gateway.cpu }} }
            limits: { memory: {{ quote .Values.gateway.memory }} }
          command:
            {{- if $isSecured }}
            - sh
            - -c
            - {{ .Files.Get "files/gateway.sh" | quote }}
            {{- else }}
            - quorate
            {{- end }}
            - gateway
            - --listen=0.0.0.0:8080
            - --server={{ include "quorate.addresses" (list . .Values.replicas 50051) }}
            {{- range $key, $value := pick .Values.settings "http.origins" "http.hosts" }}
            - {{ printf "--set=%s=%s" $key $value | quote }}
            {{- end }}
      {{- if $isSecured }}
            - --ca-file=/ca/ca.pem
          env: [{ name: TRUSTED_PROXIES, value: {{ get .Values.settings "tls.trusted_proxies" | quote }} }]
          volumeMounts: [{ name: ca, mountPath: /ca }, { name: tls, mountPath: /tls }]
      volumes:
        - { name: ca, configMap: { name: {{ .Release.Name }}-ca, items: [{ key: ca.pem, path: ca.pem }] } }
        - { name: tls, secret: { secretName: {{ .Values.gateway.tlsSecret | default $name | quote }}, defaultMode: 0440 } }
      {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-gateway
  labels: {{ $labels }}
spec:
  selector: {{ $labels }}
  ports: [{ name: client, port: 8080 }]
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: {{ .Release.Name }}-gateway
  labels: {{ $labels }}
spec:
  scaleTargetRef: { apiVersion: apps/v1, kind: Deployment, name: {{ .Release.Name }}-gateway }
  minReplicas: {{ .Values.gateway.minReplicas }}
  maxReplicas: {{ .Values.gateway.maxReplicas }}
  metrics:
    - { type: Resource, resource: { name: cpu, target: { type: Utilization, averageUtilization: 70 } } }
{{- end }}
