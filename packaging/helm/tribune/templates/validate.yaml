{{- /* Rules that involve several values. This file renders nothing. */}}
{{- with .Values }}
{{- if not .enabled }}
  {{- fail "enabled=false works only in a parent chart whose dependency has `condition: tribune.enabled`" }}
{{- end }}
{{- /* A StatefulSet's name may have 52 characters, and this one ends with `-server`. */}}
{{- if gt (len (include "tribune.fullname" $)) 45 }}
  {{- fail "the names of objects would be too long: set fullnameOverride to at most 45 characters" }}
{{- end }}
{{- if dig "ports" "nacos" false .server.config }}
  {{- fail "replace server.config.ports.nacos with nacos.enabled=true, which also exposes the ports" }}
{{- end }}
{{- if and .nacos.enabled (eq .service.type "NodePort") }}
  {{- fail "Nacos clients need two ports that are 1000 apart: set service.type to ClusterIP or LoadBalancer" }}
{{- end }}
{{- if .server.enabled }}
  {{- if .externalServers }}
    {{- fail "externalServers requires server.enabled=false" }}
  {{- end }}
  {{- if ne .acl.authMethod "kubernetes" }}
    {{- fail "acl.authMethod can be changed only with server.enabled=false" }}
  {{- end }}
{{- else }}
  {{- if not .externalServers }}
    {{- fail "server.enabled=false requires externalServers" }}
  {{- end }}
  {{- if not .tls.existingSecret }}
    {{- fail "server.enabled=false requires tls.existingSecret, with the ca.crt of the external servers" }}
  {{- end }}
  {{- if and .agents.enabled (not .gossip.existingSecret) }}
    {{- fail "agents of external servers require gossip.existingSecret" }}
  {{- end }}
  {{- if .wan.enabled }}
    {{- fail "wan.enabled requires server.enabled" }}
  {{- end }}
  {{- if or .nacos.enabled .networkPolicy.enabled (ne .service.type "ClusterIP") .service.annotations }}
    {{- fail "nacos, networkPolicy and service require server.enabled" }}
  {{- end }}
{{- end }}
{{- if and (not .wan.enabled) (or .wan.invitationSecret .wan.join .wan.address) }}
  {{- fail "wan.invitationSecret, wan.join and wan.address require wan.enabled" }}
{{- end }}
{{- $secondary := ne (include "tribune.primary" $) .datacenter }}
{{- $invite := printf "store the output of `tribune invite -datacenter=%s` in a Secret" .datacenter }}
{{- if .wan.invitationSecret }}
  {{- if not $secondary }}
    {{- fail "wan.invitationSecret requires primaryDatacenter, the other datacenter that created the invitation" }}
  {{- end }}
  {{- if not .acl.enabled }}
    {{- fail "wan.invitationSecret requires acl.enabled; without ACLs, use wan.join and tls.existingSecret" }}
  {{- end }}
  {{- if .wan.join }}
    {{- fail "remove wan.join: the invitation in wan.invitationSecret has the addresses of the primary" }}
  {{- end }}
{{- else if and .server.enabled (or $secondary .wan.join) (not .tls.existingSecret) }}
  {{- $problem := "no other datacenter trusts the CA that this release generates" }}
  {{- $invitation := print $invite " and set wan.invitationSecret" }}
  {{- fail (printf "%s: %s, or use wan.join with tls.existingSecret from a shared CA" $problem $invitation) }}
{{- end }}
{{- if and .wan.enabled (ne .wan.service.type "LoadBalancer") (not .wan.address) }}
  {{- fail "wan.address is required unless wan.service.type is LoadBalancer" }}
{{- end }}
{{- if and .sync.enabled (not .sync.cluster) }}
  {{- fail "sync.enabled requires sync.cluster, the name of this Kubernetes cluster in the registry" }}
{{- end }}
{{- end }}
