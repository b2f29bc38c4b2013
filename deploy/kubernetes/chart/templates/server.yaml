{{- if .Values.server }}
{{- /* What a cluster needs to join a server. */}}
{{- with .Values.token }}
---
apiVersion: v1
kind: Secret
metadata:
  name: join-token
  namespace: {{ $.Release.Namespace }}
  labels: {app.kubernetes.io/part-of: bgplb}
type: Opaque
data: {token: {{ b64enc . | quote }}}
{{- end }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: orchestrators
  namespace: {{ .Release.Namespace }}
  labels: {app.kubernetes.io/part-of: bgplb}
data:
  {{- include "bgplb.orchestratorFiles" . | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: bgplb-enroller
  namespace: {{ .Release.Namespace }}
  labels: {app.kubernetes.io/part-of: bgplb}
rules:
  - {apiGroups: [""], resources: [secrets], resourceNames: [cluster, orchestrator-logins], verbs: [get, list, watch, patch]}
  # The enroller's own objects, which it creates by server-side apply. An admission policy limits the Secrets' type.
  - {apiGroups: [""], resources: [secrets], resourceNames: [cluster-key, orchestrator-keys], verbs: [get, list, watch, create, patch]}
  - {apiGroups: [""], resources: [configmaps], resourceNames: [enroller-warnings], verbs: [create, patch, delete]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: bgplb-enroller
  namespace: {{ .Release.Namespace }}
  labels: {app.kubernetes.io/part-of: bgplb}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: bgplb-enroller}
subjects: [{kind: ServiceAccount, name: bgplb-enroller, namespace: {{ .Release.Namespace }}}]
{{- else if .Values.token }}
{{- fail "token: needs the value `server`; copy the whole command that 'bgplb init --kubernetes' printed" }}
{{- else if .Values.sessionAddressRanges }}
{{- fail "sessionAddressRanges: needs the value `server`; without it, set spec.sessionAddressRanges in your EdgeGateway" }}
{{- end }}
