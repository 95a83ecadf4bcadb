{{- if .Values.gateway.enabled }}
{{- $labels := include "quorate.labels" (list . "gateway") }}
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
            - quorate
            - gateway
            - --listen=0.0.0.0:8080
            - --server={{ include "quorate.addresses" (list . .Values.replicas 50051) }}
            {{- range $key, $value := pick .Values.settings "http.origins" "http.hosts" }}
            - {{ printf "--set=%s=%s" $key $value | quote }}
            {{- end }}
      {{- with .Values.secret }}
            - --ca-file=/secret/ca.pem
          volumeMounts: [{ name: secret, mountPath: /secret }]
      volumes:
        - { name: secret, secret: { secretName: {{ quote . }}, items: [{ key: ca.pem, path: ca.pem }] } }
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
