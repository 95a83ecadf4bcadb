{{- $labels := include "quorate.labels" (list . "broker") }}
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {{ $labels }}
spec:
  selector: {{ $labels }}
  ports: [{ name: client, port: 50051 }]
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-nodes
  labels: {{ $labels }}
spec:
  clusterIP: None
  # Brokers must find each other to become ready.
  publishNotReadyAddresses: true
  selector: {{ $labels }}
  ports: [{ name: client, port: 50051 }, { name: peer, port: 50052 }, { name: metrics, port: 9090 }]
---
# Only brokers may reach the peer port.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name }}
  labels: {{ $labels }}
spec:
  podSelector:
    matchLabels: {{ $labels }}
  ingress:
    - ports: [{ port: 50051 }, { port: 9090 }]
    {{- if (.Values.kafka | default dict).address }}
    - ports: [{ port: 9092 }]
    {{- end }}
    - ports: [{ port: 50052 }]
      from: [{ podSelector: { matchLabels: {{ $labels }} } }]
{{- if (.Values.mirror | default dict).from }}
{{- $mirror := include "quorate.labels" (list . "mirror") }}
---
# The mirror accepts no connections.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name }}-mirror
  labels: {{ $mirror }}
spec:
  podSelector:
    matchLabels: {{ $mirror }}
  policyTypes: [Ingress]
{{- end }}
