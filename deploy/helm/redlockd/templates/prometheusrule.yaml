{{- if .Values.prometheusRule.enabled }}
{{- $rules := .Files.Get "alerts.yml" | fromYaml }}
{{- $runbook := .Values.prometheusRule.runbookUrl | default "docs/troubleshooting.md" }}
{{- range $rules.groups }}
  {{- range .rules }}
    {{- $_ := set .annotations "runbook_url" (replace "docs/troubleshooting.md" $runbook .annotations.runbook_url) }}
  {{- end }}
{{- end }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- include "redlockd.metadata" . | nindent 2 }}
    {{- with .Values.prometheusRule.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  groups:
    {{- required "the chart's alerts.yml must be a copy of deploy/prometheus/alerts.yml" $rules.groups | toYaml | nindent 4 }}
{{- end }}
