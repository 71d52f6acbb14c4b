{{- if .Values.prometheusRule.enabled }}
{{- $rules := .Files.Get "alerts.yml" | fromYaml }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- include "redlockd.metadata" . | nindent 2 }}
    {{- with .Values.prometheusRule.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  groups:
    {{- required "the chart's alerts.yml must be a copy of deploy/prometheus/alerts.yml" $rules.groups | toYaml | nindent 4 }}
{{- end }}
