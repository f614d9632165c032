{{- $server := list . "server" }}
{{- if .Values.server.enabled }}
# Lists the servers that are not ready too, because they have to find each other to become ready.
apiVersion: v1
kind: Service
metadata: {{- include "tribune.metadata" $server | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "tribune.selector" $server | nindent 4 }}
  ports:
    - {name: server, port: 8300}
    - {name: gossip, port: 8301}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "tribune.fullname" . }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "tribune.labels" $server | nindent 4 }}
  {{- with .Values.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  selector: {{- include "tribune.selector" $server | nindent 4 }}
  ports:
    - {name: https, port: 8501}
    {{- if .Values.xds.enabled }}
    - {name: xds, port: 8504, appProtocol: kubernetes.io/h2c}
    {{- end }}
    {{- if .Values.nacos.enabled }}
    - {name: nacos, port: 8848}
    - {name: nacos-grpc, port: 9848, appProtocol: kubernetes.io/h2c}
    {{- end }}
{{- end }}
{{- if or .Values.server.enabled .Values.agents.enabled }}
{{- $backend := list . (ternary "server" "agent" .Values.server.enabled) }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "tribune.fullname" . }}-dns
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "tribune.labels" $backend | nindent 4 }}
spec:
  {{- with .Values.dns.clusterIP }}
  clusterIP: {{ quote . }}
  {{- end }}
  selector: {{- include "tribune.selector" $backend | nindent 4 }}
  ports:
    - {name: dns-udp, port: 53, targetPort: 8600, protocol: UDP}
    - {name: dns-tcp, port: 53, targetPort: 8600, protocol: TCP}
{{- end }}
{{- if .Values.wan.enabled }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "tribune.fullname" . }}-wan
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "tribune.labels" $server | nindent 4 }}
  {{- with .Values.wan.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.wan.service.type }}
  selector: {{- include "tribune.selector" $server | nindent 4 }}
  ports:
    - {name: wan, port: 8302}
{{- end }}
