{{/* The agent configuration that servers and client agents share. */}}
{{- define "tribune.commonConfig" -}}
datacenter: {{ quote .Values.datacenter }}
primary_datacenter: {{ include "tribune.primary" . | quote }}
domain: {{ quote .Values.domain }}
data_dir: /var/lib/tribune
client_addr: 0.0.0.0
auto_reload_config: true
dns_config:
  enable_truncate: true
{{- if .Values.server.enabled }}
retry_join: [{{ include "tribune.fullname" . }}-server.{{ .Release.Namespace }}.svc]
{{- else }}
retry_join: {{ toJson .Values.externalServers }}
{{- end }}
retry_interval: 5s
{{- end }}

{{- define "tribune.serverConfig" -}}
{{- $tls := .Values.tls.existingSecret | empty | ternary "/run/tribune" "/run/tribune-tls" -}}
{{ include "tribune.commonConfig" . }}
server: true
{{- /* A majority, so that only one group can bootstrap. The same for 3 and 5, so that scaling restarts no pod. */}}
bootstrap_expect: {{ get (dict "1" 1 "3" 3 "5" 3 "7" 5) (toString .Values.server.replicas) }}
ports:
  https: 8501
  {{- if .Values.xds.enabled }}
  xds: 8504
  {{- end }}
  {{- if .Values.nacos.enabled }}
  nacos: 8848
  {{- end }}
tls:
  defaults:
    ca_file: {{ $tls }}/ca.crt
    cert_file: {{ $tls }}/tls.crt
    key_file: {{ $tls }}/tls.key
    verify_outgoing: true
  internal_rpc:
    verify_incoming: true
    verify_server_hostname: true
{{- if .Values.agents.enabled }}
auto_encrypt:
  allow_tls: true
{{- end }}
ui_config:
  enabled: {{ .Values.ui.enabled }}
http_config:
  allowed_hosts: {{ include "tribune.serviceNames" . | splitList " " | toJson }}
{{- if .Values.acl.enabled }}
acl:
  enabled: true
  default_policy: deny
  kubernetes:
    enabled: true
    {{- if .Values.agents.enabled }}
    agent_account: {{ .Release.Namespace }}/{{ include "tribune.fullname" . }}-agent
    {{- end }}
    {{- if .Values.sync.enabled }}
    sync_account: {{ .Release.Namespace }}/{{ include "tribune.fullname" . }}-sync
    sync_node: {{ include "tribune.syncNode" . | quote }}
    {{- end }}
{{- end }}
{{- if .Values.wan.enabled }}
retry_interval_wan: 5s
{{- with .Values.wan.address }}
advertise_addr_wan: {{ quote . }}
{{- end }}
{{- with .Values.wan.join }}
retry_join_wan: {{ toJson . }}
{{- end }}
{{- end }}
{{- end }}

{{- define "tribune.agentConfig" -}}
{{ include "tribune.commonConfig" . }}
{{- if .Values.xds.enabled }}
ports:
  xds: 8504
{{- end }}
tls:
  defaults:
    ca_file: /run/tribune-ca/ca.crt
    verify_outgoing: true
  internal_rpc:
    verify_server_hostname: true
auto_encrypt:
  tls: true
{{- if .Values.acl.enabled }}
acl:
  enabled: true
  default_policy: deny
  login:
    method: {{ quote .Values.acl.authMethod }}
    address: {{ include "tribune.serverURL" . | quote }}
{{- end }}
{{- end }}

{{/* The files of a ConfigMap. Takes the chart's configuration as YAML, and the user's, which the agent reads last. */}}
{{- define "tribune.configFiles" -}}
10-chart.json: | {{- first . | fromYaml | toPrettyJson | nindent 2 }}
20-values.json: | {{- last . | toPrettyJson | nindent 2 }}
{{- end }}

{{/* A checksum of the keys that require a restart. Takes the same arguments. */}}
{{- define "tribune.configChecksum" -}}
{{- $reloaded := list "log_level" "dns_config" "recursors" "node_meta" "telemetry" "http_config" }}
{{- $reloaded = concat $reloaded (list "service" "services" "check" "checks" "watches") }}
{{- $configs := list (first . | fromYaml) (last . | deepCopy) }}
{{- range $config := $configs }}
{{- range $reloaded }}
{{- $_ := unset $config . }}
{{- end }}
{{- end }}
{{- toJson $configs | sha256sum }}
{{- end }}
