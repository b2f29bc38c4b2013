{{- /* `helm upgrade --reuse-values` takes the values that Helm has stored instead of values.yaml. Those of 0.5.0 and
earlier lack some or all of these. */}}
{{- define "bgplb.missingValues" }}
priorityClassName: system-cluster-critical
resources: {requests: {cpu: 100m, memory: 200Mi}, limits: {memory: 500Mi}}
enrolmentResources: {requests: {cpu: 10m, memory: 80Mi}, limits: {memory: 200Mi}}
gateways:
  etcdEndpoints: []
  config: {}
  resources: {requests: {cpu: 250m, memory: 150Mi}}
  tolerations: [{operator: Exists}]
  priorityClassName: system-node-critical
compute:
  config: {}
  resources: {requests: {cpu: 50m, memory: 120Mi}}
  tolerations: [{operator: Exists}]
  priorityClassName: system-node-critical
{{- end }}

{{- define "bgplb.networkPolicyDefaults" }}
apiServerPorts: [443, 6443]
notificationPorts: [25, 80, 443, 465, 587]
{{- end }}
