{{/* The name of every object. */}}
{{- define "redlockd.name" -}}
{{- if contains "redlockd" .Release.Name }}{{ .Release.Name }}{{ else }}{{ .Release.Name }}-redlockd{{ end }}
{{- end }}

{{/* The name differs from that in deploy/kubernetes, whose Service would select these pods. */}}
{{- define "redlockd.selector" -}}
app.kubernetes.io/name: redlockd-proxy
app.kubernetes.io/instance: {{ quote .Release.Name }}
{{- end }}

{{/* Ends with the labels, so that a template can append more. */}}
{{- define "redlockd.metadata" -}}
name: {{ include "redlockd.name" . }}
namespace: {{ quote .Release.Namespace }}
labels:
  {{- include "redlockd.selector" . | nindent 2 }}
  app.kubernetes.io/version: {{ quote .Chart.AppVersion }}
  app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}

{{/* YAML reads a numeric tag as a float, which only toJson prints without an exponent. */}}
{{- define "redlockd.image" -}}
{{- $repository := required "image.repository is empty; set it to your redlockd image" .Values.image.repository }}
{{- $tag := .Values.image.tag | default .Chart.AppVersion | toJson | trimAll "\"" }}
{{- $repository }}:{{ $tag }}{{ with .Values.image.digest }}@{{ . }}{{ end }}
{{- end }}

{{/* Empty for the namespace's default account. */}}
{{- define "redlockd.serviceAccountName" -}}
{{- if .Values.serviceAccount.name }}{{ .Values.serviceAccount.name }}
{{- else if .Values.serviceAccount.create }}{{ include "redlockd.name" . }}
{{- end }}
{{- end }}

{{- define "redlockd.configFile" -}}
{{ .Values.configFile | default "/etc/redlockd/redlockd.toml" }}
{{- end }}

{{/* Maps each setting that names a file to its Secret. The mounted file has the setting's name. */}}
{{- define "redlockd.secretFiles" -}}
nodes.password_file: {{ toJson .Values.redis.passwordSecret }}
nodes.sentinel_password_file: {{ toJson .Values.redis.sentinelPasswordSecret }}
nodes.tls_ca_file: {{ toJson .Values.redis.caSecret }}
tls.cert_file: {name: {{ quote .Values.tls.secretName }}, key: tls.crt}
tls.key_file: {name: {{ quote .Values.tls.secretName }}, key: tls.key}
access.file: {{ toJson .Values.accessSecret }}
{{- end }}

{{/* Writes a table as dotted TOML keys. toToml would write integers as floats. */}}
{{- define "redlockd.dottedKeys" -}}
{{- range $key, $value := .table }}
{{- if kindIs "map" $value }}
{{- include "redlockd.dottedKeys" (dict "prefix" (print $.prefix $key ".") "table" $value) }}
{{- else if or (hasSuffix "password" $key) (regexMatch "://[^@\"]*:[^\"]*@" (toRawJson $value)) }}
{{- fail (print "config." $.prefix $key " has a password, which a ConfigMap would expose; use redis.passwordSecret") }}
{{- else if not (kindIs "invalid" $value) }}
{{ $.prefix }}{{ $key }} = {{ toRawJson $value }}
{{- end }}
{{- end }}
{{- end }}
