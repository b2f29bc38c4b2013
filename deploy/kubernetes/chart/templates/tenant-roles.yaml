{{- /* Without `vpcLabel`, whoever may write a policy may connect any VPC, so that takes an explicit choice. */}}
{{- $chosen := .Values.aggregateTenantRoles }}
{{- $aggregated := ternary $chosen .Values.vpcLabel (kindIs "bool" $chosen) }}
# Roles for a namespace's own users. Neither includes the status subresource, which only the leader may write.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: bgplb-tenant-edit
  labels:
    app.kubernetes.io/part-of: bgplb
    {{- if $aggregated }}
    rbac.authorization.k8s.io/aggregate-to-admin: "true"
    rbac.authorization.k8s.io/aggregate-to-edit: "true"
    {{- end }}
rules:
  - {apiGroups: [networking.example.net], resources: [networkegresspolicies], verbs: [get, list, watch, create, update, patch, delete, deletecollection]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: bgplb-tenant-view
  labels:
    app.kubernetes.io/part-of: bgplb
    {{- if $aggregated }}
    rbac.authorization.k8s.io/aggregate-to-view: "true"
    {{- end }}
rules:
  - {apiGroups: [networking.example.net], resources: [networkegresspolicies], verbs: [get, list, watch]}
