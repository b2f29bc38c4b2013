# MetalLB advertisements must not select bgplb's pools: the speakers would answer for addresses that the edge routes to
# a gateway, and some prefixes make them reject their whole configuration. Existing objects are not affected.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: bgplb-advertisements
  labels: {app.kubernetes.io/part-of: bgplb}
spec:
  failurePolicy: Ignore
  paramKind: {apiVersion: networking.example.net/v1alpha1, kind: EIPPool}
  matchConstraints:
    resourceRules:
      - {apiGroups: [metallb.io], apiVersions: ["*"], operations: [CREATE, UPDATE], resources: [l2advertisements, bgpadvertisements]}
  variables:
    - name: names
      expression: "object.?spec.?ipAddressPools.orValue([])"
    - name: selectors
      expression: "object.?spec.?ipAddressPoolSelectors.orValue([])"
    - name: ours
      expression: "{'app.kubernetes.io/managed-by': 'bgplb'}"
    - name: selected
      expression: "variables.selectors.exists(s, s.?matchLabels.orValue({}).all(k, k in variables.ours && variables.ours[k] == s.matchLabels[k]) && s.?matchExpressions.orValue([]).all(e, e.operator == 'In' ? e.key in variables.ours && variables.ours[e.key] in e.?values.orValue([]) : e.operator == 'NotIn' ? !(e.key in variables.ours && variables.ours[e.key] in e.?values.orValue([])) : (e.operator == 'Exists') == (e.key in variables.ours)))"
  validations:
    - expression: "size(variables.names) > 0 || size(variables.selectors) > 0"
      message: "this advertisement would announce every pool, including those of bgplb; exclude them with spec.ipAddressPoolSelectors: [{matchExpressions: [{key: app.kubernetes.io/managed-by, operator: NotIn, values: [bgplb]}]}]"
      reason: Forbidden
    - expression: "!(params.metadata.name in variables.names) && !variables.selected"
      messageExpression: "'EIPPool/' + params.metadata.name + ' is announced by bgplb; remove it from this advertisement'"
      reason: Forbidden
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: bgplb-advertisements
  labels: {app.kubernetes.io/part-of: bgplb}
spec:
  policyName: bgplb-advertisements
  validationActions: [Deny]
  paramRef: {selector: {}, parameterNotFoundAction: Allow}
