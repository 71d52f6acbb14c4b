apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "redlockd.metadata" . | nindent 2 }}
spec:
  maxUnavailable: 1
  # No pod is ready while Redis is down. That must not block a drain.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      {{- include "redlockd.selector" . | nindent 6 }}
