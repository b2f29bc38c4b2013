{{- if .Values.server }}
{{- $namespace := .Release.Namespace }}
# The enroller keeps its keys in Secrets that it creates itself, and fills these two as spares. They may be the only
# copies, so they must stay in the chart: an upgrade would prune them before the new enroller has read them.
apiVersion: v1
kind: Secret
metadata:
  name: cluster
  namespace: {{ $namespace }}
  labels: {app.kubernetes.io/part-of: bgplb}
  annotations:
    helm.sh/resource-policy: keep
    argocd.argoproj.io/hook: Skip  # neither replaced nor pruned
    kustomize.toolkit.fluxcd.io/prune: disabled
type: Opaque
---
apiVersion: v1
kind: Secret
metadata:
  name: orchestrator-logins
  namespace: {{ $namespace }}
  labels: {app.kubernetes.io/part-of: bgplb}
type: Opaque
---
# Kubernetes would fill a Secret of the type service-account-token with the token of any account in the namespace.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: bgplb-enroller-secrets
  labels: {app.kubernetes.io/part-of: bgplb}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [secrets], resourceNames: [cluster-key, orchestrator-keys]}
  matchConditions:
    - name: by-the-enroller
      expression: "request.userInfo.username == 'system:serviceaccount:{{ $namespace }}:bgplb-enroller'"
  validations:
    - expression: "object.type == 'Opaque'"
      message: "type: must be Opaque in a Secret that bgplb's enroller creates"
      reason: Forbidden
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: bgplb-enroller-secrets
  labels: {app.kubernetes.io/part-of: bgplb}
spec:
  policyName: bgplb-enroller-secrets
  validationActions: [Deny]
{{- end }}
