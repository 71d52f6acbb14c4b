{{- if (.Values.networkPolicy).enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "redlockd.metadata" . | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "redlockd.selector" . | nindent 6 }}
  # Egress stays open, because the chart does not know the ports of every Redis server and sidecar.
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector: {}
      ports:
        - {port: grpc}
    - from:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: monitoring}
      ports:
        - {port: metrics}
{{- end }}
