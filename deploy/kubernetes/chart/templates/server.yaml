{{- if .Values.server }}
# What a cluster needs to join a server. The enroller fills the two empty Secrets; Helm leaves their data alone.
apiVersion: v1
kind: Secret
metadata:
  name: cluster
  namespace: {{ .Release.Namespace }}
  labels: {app.kubernetes.io/part-of: bgplb}
  annotations: {helm.sh/resource-policy: keep}  # a reinstallation then needs no new token
type: Opaque
---
apiVersion: v1
kind: Secret
metadata:
  name: orchestrator-logins
  namespace: {{ .Release.Namespace }}
  labels: {app.kubernetes.io/part-of: bgplb}
type: Opaque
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
  - {apiGroups: [""], resources: [secrets], resourceNames: [cluster, orchestrator-logins], verbs: [get, patch]}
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
{{- end }}
