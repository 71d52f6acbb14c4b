{{- if .Values.podMonitor.enabled }}
{{- if or (dig "tls" "metrics" false .Values.config) (dig "access" "protect_metrics" false .Values.config) }}
{{- fail "podMonitor cannot scrape with tls.metrics or access.protect_metrics; create your own PodMonitor" }}
{{- end }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  {{- include "redlockd.metadata" . | nindent 2 }}
    {{- with .Values.podMonitor.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  selector:
    matchLabels:
      {{- include "redlockd.selector" . | nindent 6 }}
  # The rules use this label to distinguish releases in one namespace.
  podTargetLabels: [app.kubernetes.io/instance]
  podMetricsEndpoints:
    - port: metrics
      interval: 15s
      # The rules and the dashboard expect this job name.
      relabelings:
        - {action: replace, targetLabel: job, replacement: redlockd}
{{- end }}
