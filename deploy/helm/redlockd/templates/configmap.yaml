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
{{- range $key, $port := dict "listen" 50051 "metrics_listen" 9464 }}
{{- $address := get $.Values.config $key }}
{{- if and $address (not (has $address (list (print "0.0.0.0:" $port) (print "[::]:" $port)))) }}
{{- fail (printf "config.%s is %v, but the Service and the probes use fixed ports at the pod's address; remove it, or set it to [::]:%d for IPv6" $key $address $port) }}
{{- end }}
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
    listen = {{ .Values.config.listen | default "0.0.0.0:50051" | quote }}
    metrics_listen = {{ .Values.config.metrics_listen | default "0.0.0.0:9464" | quote }}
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
    {{- include "redlockd.dottedKeys" (dict "prefix" "" "table" (omit .Values.config "listen" "metrics_listen")) | trim | nindent 4 }}
