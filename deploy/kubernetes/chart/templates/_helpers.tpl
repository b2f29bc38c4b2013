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
{{- end }}

{{- define "bgplb.values" }}
{{- $values := include "bgplb.earlierDefaults" . | fromYaml }}
{{- range $name, $value := .Values }}{{ $_ := set $values $name $value }}{{ end }}
{{- toYaml $values }}
{{- end }}
