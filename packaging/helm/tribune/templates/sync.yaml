{{- if .Values.sync.enabled }}
{{- $sync := list . "sync" }}
apiVersion: apps/v1
kind: Deployment
metadata: {{- include "tribune.metadata" $sync | nindent 2 }}
spec:
  replicas: {{ .Values.sync.replicas }}
  selector:
    matchLabels: {{- include "tribune.selector" $sync | nindent 6 }}
  template:
    metadata: {{- include "tribune.podMetadata" (list . .Values.sync dict "sync") | nindent 6 }}
    spec:
      {{- include "tribune.pod" (list . .Values.sync "sync") | nindent 6 }}
      containers:
        - name: sync
          {{- include "tribune.container" (list . .Values.sync) | nindent 10 }}
          command:
            - /bin/tribune-kubernetes
            - sync
            - -http-addr={{ include "tribune.serverURL" . }}
            - -ca-file=/run/tribune-ca/ca.crt
            - -tls-server-name=server.{{ .Values.datacenter }}.{{ trimSuffix "." .Values.domain }}
            {{- if .Values.acl.enabled }}
            - -login-method={{ .Values.acl.authMethod }}
            {{- end }}
            - -listen=0.0.0.0:8080
            {{- with .Values.sync }}
            - -log-level={{ .logLevel }}
            - -cluster={{ .cluster }}
            - -node={{ include "tribune.syncNode" $ }}
            - -default-sync={{ .defaultSync }}
            - {{ print "-allow-namespace=" (join "," .allowNamespaces) | quote }}
            - {{ print "-deny-namespace=" (join "," .denyNamespaces) | quote }}
            {{- with .serviceNameNamespaces }}
            - {{ print "-service-name-namespace=" (join "," .) | quote }}
            {{- end }}
            - -namespace-suffix={{ .namespaceSuffix }}
            - {{ print "-prefix=" .prefix | quote }}
            - {{ print "-tag=" .tag | quote }}
            - -cluster-ip-services={{ .clusterIPServices }}
            - -load-balancer-endpoints={{ .loadBalancerEndpoints }}
            - -node-port-address={{ .nodePortAddress }}
            - -lease={{ .lease }}
            {{- if .toNamespace }}
            - -to-namespace={{ .toNamespace }}
            - -to-type={{ .toType }}
            - -to-domain={{ trimSuffix "." $.Values.domain }}
            - -to-grace={{ .toGrace }}
            {{- with .toFilter }}
            - {{ print "-to-filter=" . | quote }}
            {{- end }}
            {{- end }}
            {{- end }}
          {{- with .Values.sync.pod.env }}
          env: {{- toYaml . | nindent 12 }}
          {{- end }}
          ports:
            - {name: http, containerPort: 8080}
          {{- include "tribune.probes" "" | nindent 10 }}
          volumeMounts:
            - {name: ca, mountPath: /run/tribune-ca, readOnly: true}
            {{- include "tribune.items" .Values.sync.pod.volumeMounts | nindent 12 }}
      volumes:
        {{- include "tribune.caVolume" . | nindent 8 }}
        {{- include "tribune.items" .Values.sync.pod.volumes | nindent 8 }}
{{- end }}
