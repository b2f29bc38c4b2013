{{- /* Renders the non-empty entries of a dict as fields. Arguments: the indentation and the dict. */}}
{{- define "bgplb.fields" }}
{{- range $name, $value := last . }}
{{- if $value }}{{ dict $name $value | toYaml | nindent (first $) }}{{ end }}
{{- end }}
{{- end }}

{{- /* `helm upgrade --reuse-values` from a chart without these values leaves them unset. Keep what that chart used. */}}
{{- define "bgplb.earlierDefaults" }}
priorityClassName: system-cluster-critical
resources: {requests: {cpu: 100m, memory: 200Mi}, limits: {memory: 500Mi}}
enrolmentResources: {requests: {cpu: 10m, memory: 80Mi}, limits: {memory: 200Mi}}
gateways:
  etcdEndpoints: []
  config: {}
  resources: {requests: {cpu: 250m, memory: 150Mi}}
  tolerations: [{operator: Exists}]
  priorityClassName: system-node-critical
{{- end }}

{{- define "bgplb.values" }}
{{- $values := include "bgplb.earlierDefaults" . | fromYaml }}
{{- $gateways := $values.gateways }}
{{- range $name, $value := .Values }}{{ $_ := set $values $name $value }}{{ end }}
{{- range $name, $value := .Values.gateways }}{{ $_ := set $gateways $name $value }}{{ end }}
{{- $_ := set $values "gateways" $gateways }}
{{- toYaml $values }}
{{- end }}

{{- /* The host of `server` as it appears in a URL: without the port, and an IPv6 address in brackets. */}}
{{- define "bgplb.serverHost" }}
{{- $server := .Values.server | default "" }}
{{- if regexMatch "^[^[]*:.*:" $server }}[{{ $server }}]{{ else }}{{ regexReplaceAll ":[0-9]+$" $server "" }}{{ end }}
{{- end }}

{{- /* Non-empty if the node agents run as a DaemonSet. */}}
{{- define "bgplb.gatewaysInPods" }}
{{- $chosen := (.Values.gateways | default dict).inPods }}
{{- if ternary $chosen .Values.server (kindIs "bool" $chosen) }}true{{ end }}
{{- end }}
