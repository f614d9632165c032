{{- if .Values.server.enabled }}
{{- $server := list . "server" }}
{{- $secrets := list (include "tribune.gossipSecret" .) .Values.wan.invitationSecret }}
{{- if not .Values.tls.existingSecret }}
{{- $secrets = append $secrets (include "tribune.caSecret" .) }}
{{- end }}
{{- if .Values.acl.enabled }}
{{- $dnsToken := print (include "tribune.fullname" .) "-dns-token" }}
{{- $secrets = concat $secrets (list (include "tribune.aclSecret" .) $dnsToken) }}
{{- end }}
{{ include "tribune.serviceAccount" (list . .Values.server "server") }}
---
# For the init container.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{- include "tribune.metadata" $server | nindent 2 }}
rules:
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: {{ compact $secrets | uniq | toJson }}
    verbs: [get]
  # Kubernetes cannot restrict `create` to names.
  - apiGroups: [""]
    resources: [secrets]
    verbs: [create]
  {{- if and .Values.wan.enabled (not .Values.wan.address) }}
  - apiGroups: [""]
    resources: [services]
    resourceNames: [{{ include "tribune.fullname" . }}-wan]
    verbs: [get]
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{- include "tribune.metadata" $server | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ include "tribune.fullname" . }}-server}
{{ include "tribune.subjects" $server }}
{{- if .Values.acl.enabled }}
{{- $name := include "tribune.globalName" $server }}
---
# For the `kubernetes` auth method.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $name }}
  labels: {{- include "tribune.labels" $server | nindent 4 }}
rules:
  - apiGroups: [""]
    resources: [serviceaccounts]
    verbs: [get]
{{- range $binding, $role := dict $name $name (print $name ":auth-delegator") "system:auth-delegator" }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $binding }}
  labels: {{- include "tribune.labels" $server | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ quote $role }}}
{{ include "tribune.subjects" $server }}
{{- end }}
{{- end }}
{{- end }}
