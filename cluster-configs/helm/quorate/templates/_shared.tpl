{{/* Labels of a component. Takes (list $ "broker"). */}}
{{- define "quorate.labels" -}}
{{ dict "app.kubernetes.io/name" "quorate" "app.kubernetes.io/instance" (first .).Release.Name "app.kubernetes.io/component" (last .) | toJson }}
{{- end }}

{{/* DNS domain of the brokers. */}}
{{- define "quorate.domain" -}}
{{ .Release.Name }}-nodes.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* Addresses of the first brokers, separated by commas. Takes (list $ count port). */}}
{{- define "quorate.addresses" -}}
{{- $chart := first . }}
{{- range until (int (index . 1)) }}{{ if . }},{{ end }}{{ $chart.Release.Name }}-{{ add1 . }}.{{ include "quorate.domain" $chart }}:{{ last $ }}{{ end }}
{{- end }}

{{- define "quorate.pod" -}}
automountServiceAccountToken: false
# Service links would set QUORATE_… variables, which the program reads as settings.
enableServiceLinks: false
imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
nodeSelector: {{ toJson .Values.nodeSelector }}
tolerations: {{ toJson .Values.tolerations }}
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: { type: RuntimeDefault }
{{- end }}

{{- define "quorate.container" -}}
image: {{ required "image: name the image built from cluster-configs/docker/Dockerfile" .Values.image | quote }}
securityContext: { readOnlyRootFilesystem: true, allowPrivilegeEscalation: false, capabilities: { drop: [ALL] } }
{{- end }}
