{{- /* Non-empty while gateway pods of 0.7.0 or earlier exist, which declare a port. They pass their node on to no other
pod, so they must end before their successors can start. */}}
{{- define "bgplb.gatewaysHoldPorts" }}
{{- range (lookup "v1" "Pod" "bgplb-nodes" "").items }}
{{- if and (eq (dig "metadata" "labels" "app.kubernetes.io/name" "" .) "bgplb-gateway") (first .spec.containers).ports }}true{{ end }}
{{- end }}
{{- end }}
