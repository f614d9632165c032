{{- if .Values.agents.enabled }}
{{- $agent := list . "agent" }}
{{- $config := list (include "tribune.agentConfig" .) .Values.agents.config }}
{{- $checksum := dict "checksum/config" (include "tribune.configChecksum" $config) }}
{{ include "tribune.serviceAccount" (list . .Values.agents "agent") }}
---
apiVersion: v1
kind: ConfigMap
metadata: {{- include "tribune.metadata" $agent | nindent 2 }}
data: {{- include "tribune.configFiles" $config | nindent 2 }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {{- include "tribune.metadata" $agent | nindent 2 }}
spec:
  selector:
    matchLabels: {{- include "tribune.selector" $agent | nindent 6 }}
  template:
    metadata: {{- include "tribune.podMetadata" (list . .Values.agents $checksum "agent") | nindent 6 }}
    spec:
      {{- include "tribune.pod" (list . .Values.agents "agent") | nindent 6 }}
      {{- $pod := .Values.agents.pod }}
      {{- $user := dig "containerSecurityContext" "runAsUser" (dig "securityContext" "runAsUser" nil $pod) $pod }}
      {{- $capabilities := dict "drop" (list "ALL") "add" (list "CHOWN" "DAC_OVERRIDE" "FOWNER") }}
      {{- $asRoot := dict "runAsUser" 0 "runAsNonRoot" false "capabilities" $capabilities }}
      {{- $init := dict "resources" .Values.agents.resources "pod" (dict "containerSecurityContext" $asRoot) }}
      initContainers:
        # The kubelet creates the data directory for root. This gives it to the agent's user.
        - name: init
          {{- include "tribune.container" (list . $init) | nindent 10 }}
          terminationMessagePolicy: FallbackToLogsOnError
          command:
            - /bin/tribune-kubernetes
            - init-agent
            - -data-dir=/var/lib/tribune
            - -user={{ kindIs "invalid" $user | ternary 65532 $user | int64 }}
            {{- if not .Values.tls.existingSecret }}
            - -ca-file=/run/tribune-ca/ca.crt
            {{- end }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/tribune}
            - {name: ca, mountPath: /run/tribune-ca, readOnly: true}
      containers:
        - name: tribune
          {{- include "tribune.container" (list . .Values.agents) | nindent 10 }}
          command:
            - /bin/tribune
            - agent
            - -node=$(NODE_NAME)
            - -advertise=$(HOST_IP)
          env:
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: HOST_IP
              valueFrom: {fieldRef: {fieldPath: status.hostIP}}
            - name: TRIBUNE_GOSSIP_KEY
              valueFrom: {secretKeyRef: {name: {{ include "tribune.gossipSecret" . | quote }}, key: key}}
            {{- include "tribune.items" .Values.agents.pod.env | nindent 12 }}
          ports:
            - {name: gossip-tcp, containerPort: 8301, hostPort: 8301}
            - {name: gossip-udp, containerPort: 8301, hostPort: 8301, protocol: UDP}
            - {name: http, containerPort: 8500, hostPort: 8500}
            {{- if .Values.xds.enabled }}
            - {name: xds, containerPort: 8504, hostPort: 8504}
            {{- end }}
            - {name: dns-tcp, containerPort: 8600, hostPort: 8600}
            - {name: dns-udp, containerPort: 8600, hostPort: 8600, protocol: UDP}
          {{- include "tribune.probes" "/v1/tribune" | nindent 10 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/tribune}
            - {name: config, mountPath: /consul/config, readOnly: true}
            - {name: ca, mountPath: /run/tribune-ca, readOnly: true}
            {{- include "tribune.items" .Values.agents.pod.volumeMounts | nindent 12 }}
      volumes:
        - name: data
          hostPath:
            {{- /* An upgrade with --reuse-values does not get the defaults of a newer chart. */}}
            {{- $parent := .Values.agents.hostPath | default "/var/lib/tribune-agents" | trimSuffix "/" }}
            path: {{ list $parent .Release.Namespace (include "tribune.fullname" .) | join "/" | quote }}
            type: DirectoryOrCreate
        - name: config
          configMap: {name: {{ include "tribune.fullname" . }}-agent}
        {{- include "tribune.caVolume" . | nindent 8 }}
        {{- include "tribune.items" .Values.agents.pod.volumes | nindent 8 }}
{{- end }}
