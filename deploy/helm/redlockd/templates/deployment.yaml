{{- if not .Values.serviceAccount }}
{{- fail "the chart's defaults for the service account and security contexts are missing; replace --reuse-values with --reset-then-reuse-values" }}
{{- end }}
{{- $scheme := ternary "HTTPS" "HTTP" (dig "tls" "metrics" false .Values.config) }}
{{- /* These defaults are not in values.yaml, so that an upgrade with --reuse-values has them too. */}}
{{- $readiness := dict "periodSeconds" 2 "timeoutSeconds" 2 }}
{{- $customReadiness := .Values.readinessProbe | default dict }}
{{- if not (pick $customReadiness "exec" "grpc" "tcpSocket") }}
{{- $_ := set $readiness "httpGet" (dict "path" "/readyz?exclude=full&exclude=counter" "port" "metrics" "scheme" $scheme) }}
{{- end }}
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "redlockd.metadata" . | nindent 2 }}
spec:
  replicas: {{ .Values.replicaCount }}
  selector:
    matchLabels:
      {{- include "redlockd.selector" . | nindent 6 }}
  strategy:
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  template:
    metadata:
      labels:
        {{- include "redlockd.selector" . | nindent 8 }}
        {{- with .Values.podLabels }}{{ toYaml . | nindent 8 }}{{ end }}
      annotations:
        # Replaces the pods when a setting changes, because most settings are not reloaded.
        checksum/config: {{ include (print .Template.BasePath "/configmap.yaml") . | sha256sum | quote }}
        {{- with .Values.podAnnotations }}{{ toYaml . | nindent 8 }}{{ end }}
    spec:
      serviceAccountName: {{ include "redlockd.serviceAccountName" . | default "default" | quote }}
      automountServiceAccountToken: {{ toJson .Values.serviceAccount.automount }}
      enableServiceLinks: false
      terminationGracePeriodSeconds: {{ .Values.terminationGracePeriodSeconds }}
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      tolerations: {{ toJson .Values.tolerations }}
      securityContext: {{ toJson .Values.podSecurityContext }}
      {{- with .Values.affinity }}
      affinity: {{ toJson . }}
      {{- end }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ quote . }}
      {{- end }}
      topologySpreadConstraints:
        {{- $ownPods := dict "matchLabels" (include "redlockd.selector" . | fromYaml) }}
        {{- $spreadKeys := list }}
        {{- range .Values.topologySpreadConstraints }}
        {{- $spreadKeys = append $spreadKeys .topologyKey }}
        - {{ set (deepCopy .) "labelSelector" (.labelSelector | default $ownPods) | toJson }}
        {{- end }}
        {{- if not (has "kubernetes.io/hostname" $spreadKeys) }}
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          # A cordoned machine would otherwise count as empty, and block rollouts and drains.
          nodeTaintsPolicy: Honor
          matchLabelKeys: [pod-template-hash]
          labelSelector: {{ toJson $ownPods }}
        {{- end }}
      initContainers: {{ toJson .Values.initContainers }}
      containers:
        - name: redlockd
          image: {{ include "redlockd.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args: [serve, --config, {{ include "redlockd.configFile" . | quote }}]
          env: {{ toJson .Values.env }}
          envFrom: {{ toJson .Values.envFrom }}
          ports:
            - {name: grpc, containerPort: 50051}
            - {name: metrics, containerPort: 9464}
          livenessProbe:
            httpGet: {path: /livez, port: metrics, scheme: {{ $scheme }}}
            periodSeconds: 10
            timeoutSeconds: 5
          readinessProbe: {{ mergeOverwrite $readiness $customReadiness | toJson }}
          resources: {{ toJson .Values.resources }}
          securityContext: {{ toJson .Values.securityContext }}
          volumeMounts:
            - {name: config, mountPath: /etc/redlockd, readOnly: true}
            {{- with .Values.volumeMounts }}{{ toYaml . | nindent 12 }}{{ end }}
        {{- with .Values.extraContainers }}{{ toYaml . | nindent 8 }}{{ end }}
      volumes:
        - name: config
          projected:
            defaultMode: 0440
            sources:
              - configMap:
                  name: {{ include "redlockd.name" . }}
              {{- range $setting, $secret := include "redlockd.secretFiles" . | fromYaml }}
              {{- if $secret.name }}
              - secret:
                  name: {{ quote $secret.name }}
                  items:
                    - key: {{ quote $secret.key }}
                      path: {{ $setting }}
              {{- end }}
              {{- end }}
        {{- with .Values.volumes }}{{ toYaml . | nindent 8 }}{{ end }}
