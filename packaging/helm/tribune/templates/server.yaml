{{- if .Values.server.enabled }}
{{- $server := list . "server" }}
{{- $config := list (include "tribune.serverConfig" .) .Values.server.config }}
{{- $checksum := dict "checksum/config" (include "tribune.configChecksum" $config) }}
apiVersion: v1
kind: ConfigMap
metadata: {{- include "tribune.metadata" $server | nindent 2 }}
data: {{- include "tribune.configFiles" $config | nindent 2 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {{- include "tribune.metadata" $server | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "tribune.selector" $server | nindent 6 }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {{- include "tribune.metadata" $server | nindent 2 }}
spec:
  serviceName: {{ include "tribune.fullname" . }}-server
  replicas: {{ .Values.server.replicas }}
  # No server is ready until enough of them run to elect a leader.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "tribune.selector" $server | nindent 6 }}
  template:
    metadata: {{- include "tribune.podMetadata" (list . .Values.server $checksum "server") | nindent 6 }}
    spec:
      {{- include "tribune.pod" (list . .Values.server "server") | nindent 6 }}
      initContainers:
        - name: init
          {{- include "tribune.container" (list . .Values.server) | nindent 10 }}
          terminationMessagePolicy: FallbackToLogsOnError
          command:
            - /bin/tribune-kubernetes
            - init
            - -out=/run/tribune
            - -data-dir=/var/lib/tribune
            - -datacenter={{ .Values.datacenter }}
            - -domain={{ .Values.domain }}
            - -service-addr={{ include "tribune.fullname" . }}.{{ .Release.Namespace }}.svc:8501
            {{- with .Values.wan.invitationSecret }}
            - -invitation-secret={{ . }}
            {{- end }}
            {{- if not .Values.tls.existingSecret }}
            - -ca-secret={{ include "tribune.caSecret" . }}
            {{- range include "tribune.serviceNames" . | splitList " " }}
            - -dns-name={{ . }}
            {{- end }}
            {{- end }}
            - -gossip-secret={{ include "tribune.gossipSecret" . }}
            {{- with .Values.gossip.existingSecret }}
            - -existing={{ . }}
            {{- end }}
            {{- if .Values.acl.enabled }}
            - -acl-secret={{ include "tribune.aclSecret" . }}
            {{- with .Values.acl.existingSecret }}
            - -existing={{ . }}
            {{- end }}
            - -dns-token-secret={{ include "tribune.fullname" . }}-dns-token
            {{- end }}
            {{- if and .Values.wan.enabled (not .Values.wan.address) }}
            - -wan-service={{ include "tribune.fullname" . }}-wan
            {{- end }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/tribune, readOnly: true}
            - {name: secrets, mountPath: /run/tribune}
      containers:
        - name: tribune
          {{- include "tribune.container" (list . .Values.server) | nindent 10 }}
          command:
            - /bin/tribune
            - agent
            - -node=$(POD_NAME)
            - -advertise=$(POD_IP)
            - -config-file=/run/tribune/secrets.json
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            {{- if .Values.acl.enabled }}
            # For commands that are run with `kubectl exec`.
            - name: CONSUL_HTTP_TOKEN_FILE
              value: /run/tribune/token
            {{- end }}
            {{- include "tribune.items" .Values.server.pod.env | nindent 12 }}
          ports:
            - {name: server, containerPort: 8300}
            - {name: gossip-tcp, containerPort: 8301}
            - {name: gossip-udp, containerPort: 8301, protocol: UDP}
            - {name: wan, containerPort: 8302}
            # For the probes, and for commands in the pod. No Service has this port.
            - {name: http, containerPort: 8500}
            - {name: https, containerPort: 8501}
            {{- if .Values.xds.enabled }}
            - {name: xds, containerPort: 8504}
            {{- end }}
            - {name: dns-tcp, containerPort: 8600}
            - {name: dns-udp, containerPort: 8600, protocol: UDP}
            {{- if .Values.nacos.enabled }}
            - {name: nacos, containerPort: 8848}
            - {name: nacos-grpc, containerPort: 9848}
            {{- end }}
          {{- include "tribune.probes" "/v1/tribune" | nindent 10 }}
          lifecycle:
            # Keeps serving until the Services have stopped sending requests to this pod.
            preStop:
              sleep: {seconds: 5}
          volumeMounts:
            - {name: data, mountPath: /var/lib/tribune}
            - {name: config, mountPath: /consul/config, readOnly: true}
            - {name: secrets, mountPath: /run/tribune, readOnly: true}
            {{- if .Values.tls.existingSecret }}
            - {name: tls, mountPath: /run/tribune-tls, readOnly: true}
            {{- end }}
            {{- include "tribune.items" .Values.server.pod.volumeMounts | nindent 12 }}
      volumes:
        - name: config
          configMap: {name: {{ include "tribune.fullname" . }}-server}
        - name: secrets
          emptyDir: {medium: Memory}
        {{- with .Values.tls.existingSecret }}
        - name: tls
          secret: {secretName: {{ quote . }}}
        {{- end }}
        {{- include "tribune.items" .Values.server.pod.volumes | nindent 8 }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.server.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ quote .Values.server.storage }}
{{- end }}
