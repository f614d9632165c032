{{- if .Values.networkPolicy.enabled }}
{{- $server := list . "server" }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "tribune.metadata" $server | nindent 2 }}
spec:
  podSelector:
    matchLabels: {{- include "tribune.selector" $server | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {{- include "tribune.releaseSelector" . | nindent 14 }}
    {{- /* A rule without sources would admit everything. */}}
    {{- with .Values.networkPolicy.clients }}
    - from: {{- toYaml . | nindent 8 }}
      ports:
        - port: 8501
        - port: 8600
        - {port: 8600, protocol: UDP}
        {{- if $.Values.xds.enabled }}
        - port: 8504
        {{- end }}
        {{- if $.Values.nacos.enabled }}
        - port: 8848
        - port: 9848
        {{- end }}
    {{- end }}
    {{- if .Values.wan.enabled }}
    # Load balancers hide the source address. This port authenticates its peers itself.
    - ports:
        - port: 8302
    {{- end }}
{{- end }}
