{{- $kafka := .Values.kafka | default dict }}
{{- if $kafka.address }}
{{- if not (contains "{n}" $kafka.address) }}
{{- fail "kafka.address: each broker needs an address of its own, so it must contain {n}" }}
{{- end }}
{{- $type := $kafka.serviceType | default "LoadBalancer" }}
{{- range until (int .Values.replicas) }}
{{- $number := add1 . | toString }}
{{- $port := $kafka.address | replace "{n}" $number | splitList ":" | last | atoi }}
{{- if or (lt $port 1) (gt $port 65535) }}
{{- fail (printf "kafka.address: pod %s would get port %d" $number $port) }}
{{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $.Release.Name }}-kafka-{{ $number }}
  labels: {{ include "quorate.labels" (list $ "kafka") }}
  annotations: {{ $kafka.annotations | default dict | toJson | replace "{n}" $number }}
spec:
  type: {{ $type }}
  # A broker may lead partitions before its readiness probe has passed.
  publishNotReadyAddresses: true
  selector: { statefulset.kubernetes.io/pod-name: {{ printf "%s-%s" $.Release.Name $number | quote }} }
  ports:
    - name: kafka
      appProtocol: tcp
      port: {{ $port }}
      targetPort: 9092
      {{- if eq $type "NodePort" }}
      nodePort: {{ $port }}
      {{- end }}
{{- end }}
{{- end }}
