{{/* Templates that take a list expect the root context and a component: server, agent or sync. */}}

{{- define "tribune.name" -}}
{{ .Values.nameOverride | default .Chart.Name }}
{{- end }}

{{/* The start of every object's name. It includes the chart's name, to differ from the names of a parent chart. */}}
{{- define "tribune.fullname" -}}
{{- $name := include "tribune.name" . }}
{{- $default := contains $name .Release.Name | ternary .Release.Name (print .Release.Name "-" $name) }}
{{- .Values.fullnameOverride | default $default }}
{{- end }}

{{/* Selects the pods of all components. Takes the root context. */}}
{{- define "tribune.releaseSelector" -}}
app.kubernetes.io/name: {{ include "tribune.name" . | quote }}
app.kubernetes.io/instance: {{ quote .Release.Name }}
{{- end }}

{{- define "tribune.selector" -}}
{{ include "tribune.releaseSelector" (first .) }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{- define "tribune.labels" -}}
{{ include "tribune.selector" . }}
app.kubernetes.io/version: {{ (first .).Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ (first .).Release.Service }}
{{- end }}

{{/* The metadata of a namespaced object that is named after its component. */}}
{{- define "tribune.metadata" -}}
name: {{ include "tribune.fullname" (first .) }}-{{ last . }}
namespace: {{ (first .).Release.Namespace | quote }}
labels: {{- include "tribune.labels" . | nindent 2 }}
{{- end }}

{{/* A name for objects outside the release's namespace. Releases in different namespaces may have the same name. */}}
{{- define "tribune.globalName" -}}
tribune:{{ (first .).Release.Namespace }}:{{ include "tribune.fullname" (first .) }}-{{ last . }}
{{- end }}

{{- define "tribune.subjects" -}}
subjects:
  - kind: ServiceAccount
    name: {{ include "tribune.fullname" (first .) }}-{{ last . }}
    namespace: {{ (first .).Release.Namespace | quote }}
{{- end }}

{{/* Takes the root context, the component's values and the component. */}}
{{- define "tribune.serviceAccount" -}}
apiVersion: v1
kind: ServiceAccount
metadata: {{- include "tribune.metadata" (list (first .) (last .)) | nindent 2 }}
  {{- with (index . 1).serviceAccount.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
{{- end }}

{{/* Takes the path that `/live` and `/ready` are below. Startup may take 10 minutes, to load a large snapshot. */}}
{{- define "tribune.probes" -}}
startupProbe:
  httpGet: {path: {{ . }}/live, port: http}
  periodSeconds: 2
  timeoutSeconds: 2
  failureThreshold: 300
livenessProbe:
  httpGet: {path: {{ . }}/live, port: http}
  periodSeconds: 10
  timeoutSeconds: 5
  failureThreshold: 6
readinessProbe:
  httpGet: {path: {{ . }}/ready, port: http}
  periodSeconds: 2
  timeoutSeconds: 2
  failureThreshold: 3
{{- end }}

{{- define "tribune.primary" -}}
{{ .Values.primaryDatacenter | default .Values.datacenter }}
{{- end }}

{{/* The Secret that has `ca.crt`. */}}
{{- define "tribune.caSecret" -}}
{{ .Values.tls.existingSecret | default (print (include "tribune.fullname" .) "-ca") }}
{{- end }}

{{- define "tribune.gossipSecret" -}}
{{ .Values.gossip.existingSecret | default (print (include "tribune.fullname" .) "-gossip") }}
{{- end }}

{{/* Empty without ACLs. */}}
{{- define "tribune.aclSecret" -}}
{{- if .Values.acl.enabled }}
{{- .Values.acl.existingSecret | default (print (include "tribune.fullname" .) "-acl") }}
{{- end }}
{{- end }}

{{/* A volume with the CA's certificate, without its key. */}}
{{- define "tribune.caVolume" -}}
- name: ca
  secret:
    secretName: {{ include "tribune.caSecret" . | quote }}
    items:
      - {key: ca.crt, path: ca.crt}
{{- end }}

{{/* The DNS names of the Service for the HTTP API, separated by spaces. */}}
{{- define "tribune.serviceNames" -}}
{{- $name := print (include "tribune.fullname" .) "." .Release.Namespace -}}
{{ include "tribune.fullname" . }} {{ $name }} {{ $name }}.svc {{ $name }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- define "tribune.serverURL" -}}
{{- $host := print (include "tribune.fullname" .) "." .Release.Namespace ".svc" }}
{{- if not .Values.server.enabled }}
{{- $host = first .Values.externalServers | default "" }}
{{- end -}}
https://{{ contains ":" $host | ternary (printf "[%s]" $host) $host }}:8501
{{- end }}

{{- define "tribune.syncNode" -}}
{{ .Values.sync.node | default (print "k8s-" .Values.sync.cluster) }}
{{- end }}
