{{- $hasUrlVariable := contains "\"REDLOCKD_NODES_URLS\"" (toJson .Values.env) }}
{{- if not (or .Values.redis.urls $hasUrlVariable .Values.envFrom .Values.configFile) }}
{{- fail "redis.urls is empty; set it, as in --set 'redis.urls={redis://redis:6379}'" }}
{{- end }}
{{- range .Values.redis.urls }}
{{- if regexMatch "://[^@]*:.*@" . }}
{{- fail "a URL in redis.urls has a password, which a ConfigMap would expose; use redis.passwordSecret, or set REDLOCKD_NODES_URLS from a Secret in env" }}
{{- end }}
{{- if not (contains "://" .) }}
{{- fail "an entry of redis.urls has no scheme; write it as redis://HOST:PORT" }}
{{- end }}
{{- end }}
{{- if or .Values.config.listen .Values.config.metrics_listen }}
{{- fail "the Service and the probes use fixed ports; remove config.listen and config.metrics_listen" }}
{{- end }}
{{- if regexMatch ":[^/]*$" .Values.image.repository }}
{{- fail "image.repository ends with a tag or digest; set it in image.tag or image.digest" }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "redlockd.metadata" . | nindent 2 }}
data:
  redlockd.toml: |
    listen = "0.0.0.0:50051"
    metrics_listen = "0.0.0.0:9464"
    {{- with .Values.redis.urls }}
    nodes.urls = {{ toRawJson . }}
    {{- end }}
    {{- with .Values.redis.onDataLoss }}
    nodes.on_data_loss = {{ quote . }}
    {{- end }}
    {{- range $setting, $secret := include "redlockd.secretFiles" . | fromYaml }}
    {{- if $secret.name }}
    {{ $setting }} = "/etc/redlockd/{{ $setting }}"
    {{- end }}
    {{- end }}
    {{- include "redlockd.dottedKeys" (dict "prefix" "" "table" .Values.config) | trim | nindent 4 }}
