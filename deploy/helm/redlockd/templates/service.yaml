apiVersion: v1
kind: Service
metadata:
  {{- include "redlockd.metadata" . | nindent 2 }}
spec:
  selector:
    {{- include "redlockd.selector" . | nindent 4 }}
  ports:
    - name: grpc
      port: 50051
      targetPort: grpc
      {{- if or .Values.tls.secretName (dig "tls" "cert_file" "" .Values.config) }}
      # Istio would otherwise conclude from the name that the port serves plaintext HTTP/2.
      appProtocol: tls
      {{- end }}
    - {name: metrics, port: 9464, targetPort: metrics}
