# EIPPool checks that the CRD schema cannot express.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: bgplb-pools
  labels: {app.kubernetes.io/part-of: bgplb}
spec:
  # With Fail, an API server that has not yet loaded the parameters rejects every pool, even an unchanged one. The
  # leader checks for overlaps too.
  failurePolicy: Ignore
  paramKind: {apiVersion: networking.example.net/v1alpha1, kind: EIPPool}
  matchConstraints:
    resourceRules:
      - {apiGroups: [networking.example.net], apiVersions: [v1alpha1], operations: [CREATE, UPDATE], resources: [eippools]}
  matchConditions:
    - name: prefixes-are-new
      expression: "oldObject == null || object.spec.addresses != oldObject.spec.addresses"
  variables:
    - name: ours
      expression: "{{ include "bgplb.spans" "object.spec.addresses.filter(a, oldObject == null || !(a in oldObject.spec.addresses))" }}"
    - name: theirs
      expression: "{{ include "bgplb.spans" "params.spec.addresses" }}"
    - name: taken
      expression: "params.metadata.name == object.metadata.name ? [] : variables.theirs.filter(b, variables.ours.exists(a, {{ include "bgplb.spanContains" (list "a" "b") }} || {{ include "bgplb.spanContains" (list "b" "a") }})).map(b, b[0])"
  validations:
    - expression: "size(variables.taken) == 0"
      messageExpression: "'spec.addresses: must be a prefix that does not overlap ' + variables.taken[0] + ' of EIPPool/' + params.metadata.name"
      reason: Invalid
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: bgplb-pools
  labels: {app.kubernetes.io/part-of: bgplb}
spec:
  policyName: bgplb-pools
  validationActions: [Deny]
  paramRef: {selector: {}, parameterNotFoundAction: Allow}
---
# Whoever takes a free port of the servers' address serves it under the site's names. The leader refuses a new
# pool that is open. This only warns, because a rebuilt cluster must be able to create the pools that it had.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: bgplb-shared-ports
  labels: {app.kubernetes.io/part-of: bgplb}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - {apiGroups: [networking.example.net], apiVersions: [v1alpha1], operations: [CREATE, UPDATE], resources: [eippools]}
  variables:
    {{- range $name, $object := dict "isOpen" "object" "wasOpen" "oldObject" }}
    - name: {{ $name }}
      expression: "{{ $object }} != null && size({{ $object }}.spec.?sharedPorts.orValue([])) > 0 && size({{ $object }}.spec.?serviceAllocation.?namespaces.orValue([])) == 0 && size({{ $object }}.spec.?serviceAllocation.?namespaceSelectors.orValue([])) == 0"
    {{- end }}
  validations:
    - expression: "!variables.isOpen || variables.wasOpen"
      message: "spec.serviceAllocation: required with sharedPorts, or a new pool is not served; list the namespaces that may take these ports, as in {namespaces: [default]}, or admit all with {namespaceSelectors: [{}]}"
      reason: Invalid
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: bgplb-shared-ports
  labels: {app.kubernetes.io/part-of: bgplb}
spec:
  policyName: bgplb-shared-ports
  validationActions: [Warn]
---
# Deleting a pool makes MetalLB revoke its addresses, and a finalizer cannot undo a deletion.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: bgplb-pool-in-use
  labels: {app.kubernetes.io/part-of: bgplb}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - {apiGroups: [networking.example.net], apiVersions: [v1alpha1], operations: [DELETE], resources: [eippools]}
  variables:
    - name: used
      expression: "oldObject.?status.?addressesUsed.orValue(0)"
  validations:
    - expression: "variables.used == 0 || 'networking.example.net/delete-in-use' in oldObject.metadata.?annotations.orValue({})"
      messageExpression: "string(variables.used) + (variables.used == 1 ? ' address' : ' addresses') + ' of this pool in use, which Services would lose at once (kubectl get services -A shows them); to delete it anyway, annotate it with networking.example.net/delete-in-use=yes'"
      reason: Forbidden
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: bgplb-pool-in-use
  labels: {app.kubernetes.io/part-of: bgplb}
spec:
  policyName: bgplb-pool-in-use
  validationActions: [Deny]
