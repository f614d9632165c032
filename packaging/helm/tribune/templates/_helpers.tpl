{{/* Templates that take a list expect the root context and a component: server, agent or sync. */}}

{{- define "tribune.selector" -}}
app.kubernetes.io/name: tribune
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{- define "tribune.labels" -}}
{{ include "tribune.selector" . }}
app.kubernetes.io/version: {{ (first .).Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ (first .).Release.Service }}
{{- end }}

{{/* The metadata of a namespaced object that is named after its component. */}}
{{- define "tribune.metadata" -}}
name: {{ (first .).Release.Name }}-{{ last . }}
namespace: {{ (first .).Release.Namespace | quote }}
labels: {{- include "tribune.labels" . | nindent 2 }}
{{- end }}

{{/* A name for objects outside the release's namespace. Releases in different namespaces may have the same name. */}}
{{- define "tribune.globalName" -}}
tribune:{{ (first .).Release.Namespace }}:{{ (first .).Release.Name }}-{{ last . }}
{{- end }}

{{- define "tribune.subjects" -}}
subjects:
  - kind: ServiceAccount
    name: {{ (first .).Release.Name }}-{{ last . }}
    namespace: {{ (first .).Release.Namespace | quote }}
{{- end }}

{{/* The settings that all pods share. Takes the root context, the component's values and the component. */}}
{{- define "tribune.pod" -}}
{{- $root := first . }}
{{- $values := index . 1 -}}
serviceAccountName: {{ $root.Release.Name }}-{{ last . }}
{{- /* In a release named `consul`, service links would set variables that the agent reads. */}}
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
{{- with $root.Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- range $key := list "nodeSelector" "tolerations" "priorityClassName" }}
{{- with get $values $key }}
{{ toYaml (dict $key .) }}
{{- end }}
{{- end }}
{{- end }}

{{/* The settings that all containers share. Takes the root context and the component's values. */}}
{{- define "tribune.container" -}}
{{- $image := (first .).Values.image -}}
image: {{ printf "%s:%s" $image.repository ($image.tag | default (first .).Chart.Version) | quote }}
imagePullPolicy: {{ $image.pullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
{{- with (last .).resources }}
resources: {{- toYaml . | nindent 2 }}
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
{{ .Values.tls.existingSecret | default (print .Release.Name "-ca") }}
{{- end }}

{{- define "tribune.gossipSecret" -}}
{{ .Values.gossip.existingSecret | default (print .Release.Name "-gossip") }}
{{- end }}

{{/* Empty without ACLs. */}}
{{- define "tribune.aclSecret" -}}
{{- if .Values.acl.enabled }}
{{- .Values.acl.existingSecret | default (print .Release.Name "-acl") }}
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
{{- $name := print .Release.Name "." .Release.Namespace -}}
{{ .Release.Name }} {{ $name }} {{ $name }}.svc {{ $name }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- define "tribune.serverURL" -}}
{{- $host := print .Release.Name "." .Release.Namespace ".svc" }}
{{- if not .Values.server.enabled }}
{{- $host = first .Values.externalServers | default "" }}
{{- end -}}
https://{{ contains ":" $host | ternary (printf "[%s]" $host) $host }}:8501
{{- end }}

{{- define "tribune.syncNode" -}}
{{ .Values.sync.node | default (print "k8s-" .Values.sync.cluster) }}
{{- end }}
