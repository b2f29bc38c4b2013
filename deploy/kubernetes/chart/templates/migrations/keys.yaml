{{- /* 0.5.0 and earlier keep the keys only in the spare Secrets, which a forced upgrade empties before any new pod runs.
So if only a spare has the keys, or those of the current token, a hook first copies it. Helm neither updates nor deletes
what a hook has created. */}}
{{- if .Values.server }}
{{- $namespace := .Release.Namespace }}
{{- $tokenID := .Values.token | default "" | trunc 8 | b64enc }}
{{- range $name, $spareName := dict "cluster-key" "cluster" "orchestrator-keys" "orchestrator-logins" }}
{{- $own := (lookup "v1" "Secret" $namespace $name).data | default dict }}
{{- $spare := (lookup "v1" "Secret" $namespace $spareName).data | default dict }}
{{- $rejoined := and $tokenID (eq (get $spare "token-id") $tokenID) (ne (get $own "token-id") $tokenID) }}
{{- if and $spare (or (not $own) $rejoined) }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  namespace: {{ $namespace }}
  labels: {app.kubernetes.io/managed-by: bgplb-enroller}
  annotations: {helm.sh/hook: "pre-install,pre-upgrade"}
type: Opaque
data: {{ toJson $spare }}
{{- end }}
{{- end }}
{{- end }}
