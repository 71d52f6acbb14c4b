{{- if not .Values.redis.urls }}
{{- fail "redis.urls is empty; set it, as in --set 'redis.urls={redis://redis:6379}'" }}
{{- end }}
{{- range .Values.redis.urls }}
{{- if regexMatch "://[^@]*:.*@" . }}
{{- fail "a URL in redis.urls has a password, which a ConfigMap would expose; use redis.passwordSecret" }}
{{- end }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "redlockd.metadata" . | nindent 2 }}
data:
  redlockd.toml: |
    listen = "0.0.0.0:50051"
    metrics_listen = "0.0.0.0:9464"
    nodes.urls = {{ toRawJson .Values.redis.urls }}
    {{- with .Values.redis.onDataLoss }}
    nodes.on_data_loss = {{ quote . }}
    {{- end }}
    {{- range $setting, $secret := include "redlockd.secretFiles" . | fromYaml }}
    {{- if $secret.name }}
    {{ $setting }} = "/etc/redlockd/{{ $setting }}"
    {{- end }}
    {{- end }}
    {{- include "redlockd.dottedKeys" (dict "prefix" "" "table" .Values.config) | trim | nindent 4 }}
