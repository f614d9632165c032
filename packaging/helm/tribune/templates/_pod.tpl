{{/* The parts that all pods share, and the overrides in a component's value `pod`. */}}

{{/* Takes the chart's fields as YAML, and a map whose fields replace them. A null removes the field. */}}
{{- define "tribune.override" -}}
{{- $fields := first . | fromYaml }}
{{- range $key, $value := last . }}
{{- $_ := set $fields $key $value }}
{{- if kindIs "invalid" $value }}
{{- $_ := unset $fields $key }}
{{- end }}
{{- end }}
{{- toYaml $fields }}
{{- end }}

{{/* Continues a list with the user's items. */}}
{{- define "tribune.items" -}}
{{- with . }}{{ toYaml . }}{{ end }}
{{- end }}

{{/* Takes the root context, the component's values, the chart's annotations and the component. */}}
{{- define "tribune.podMetadata" -}}
{{- $pod := (index . 1).pod }}
{{- $selector := include "tribune.selector" (list (first .) (last .)) | fromYaml }}
{{- range $key, $_ := $pod.labels }}
{{- if hasKey $selector $key }}
{{- fail (printf "remove %s from pod.labels: the chart selects its pods by that label" $key) }}
{{- end }}
{{- end -}}
labels: {{- merge $selector ($pod.labels | default dict) | toYaml | nindent 2 }}
{{- with merge (index . 2) ($pod.annotations | default dict) }}
annotations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{- define "tribune.podSecurity" -}}
runAsNonRoot: true
runAsUser: 65532
runAsGroup: 65532
fsGroup: 65532
fsGroupChangePolicy: OnRootMismatch
seccompProfile:
  type: RuntimeDefault
{{- end }}

{{- define "tribune.containerSecurity" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities:
  drop: [ALL]
{{- end }}

{{/* The default placement of a component's pods. Takes the root context and the component. */}}
{{- define "tribune.placement" -}}
{{- $selector := include "tribune.selector" . | fromYaml | toJson }}
{{- if eq (last .) "server" }}
affinity:
  podAntiAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      - topologyKey: kubernetes.io/hostname
        labelSelector: {matchLabels: {{ $selector }}}
{{- end }}
{{- with get (dict "server" "topology.kubernetes.io/zone" "sync" "kubernetes.io/hostname") (last .) }}
topologySpreadConstraints:
  - topologyKey: {{ . }}
    maxSkew: 1
    whenUnsatisfiable: ScheduleAnyway
    labelSelector: {matchLabels: {{ $selector }}}
{{- end }}
{{- end }}

{{/* Takes the root context, the component's values and the component. */}}
{{- define "tribune.pod" -}}
{{- $root := first . }}
{{- $pod := (index . 1).pod }}
{{- $placement := include "tribune.placement" (list $root (last .)) | fromYaml }}
{{- $security := include "tribune.podSecurity" . -}}
serviceAccountName: {{ include "tribune.fullname" $root }}-{{ last . }}
{{- /* For a Service named `consul`, service links would set variables that the agent reads. */}}
enableServiceLinks: false
securityContext: {{- include "tribune.override" (list $security $pod.securityContext) | nindent 2 }}
{{- with $root.Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- with include "tribune.override" (list (toYaml ($placement.affinity | default dict)) $pod.affinity) | fromYaml }}
affinity: {{- toYaml . | nindent 2 }}
{{- end }}
{{- $scheduling := list "nodeSelector" "tolerations" "topologySpreadConstraints" "priorityClassName" }}
{{- range $key := $scheduling }}
{{- with hasKey $pod $key | ternary (get $pod $key) (get $placement $key) }}
{{ toYaml (dict $key .) }}
{{- end }}
{{- end }}
{{- end }}

{{/* The settings that all containers share. Takes the root context and the component's values. */}}
{{- define "tribune.container" -}}
{{- $image := (first .).Values.image }}
{{- $tag := $image.tag | default (first .).Chart.AppVersion }}
{{- $security := list (include "tribune.containerSecurity" .) (last .).pod.containerSecurityContext -}}
image: {{ list (print $image.repository ":" $tag) $image.digest | compact | join "@" | quote }}
imagePullPolicy: {{ $image.pullPolicy }}
securityContext: {{- include "tribune.override" $security | nindent 2 }}
{{- with (last .).resources }}
resources: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}
