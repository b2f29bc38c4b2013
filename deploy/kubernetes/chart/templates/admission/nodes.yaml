{{- if not .Values.nodesLabelThemselves }}
# NodeRestriction lets a node set these labels on itself, which would get it a certificate and the pools' traffic. Labels
# can also be changed through `status`, which the pods of CNI plugins on every node may patch. A label that is set stays.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: bgplb-node-roles
  labels: {app.kubernetes.io/part-of: bgplb}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], operations: [CREATE, UPDATE], resources: [nodes, nodes/status]}
  matchConditions:
    - name: by-a-node
      expression: "'system:nodes' in request.userInfo.?groups.orValue([]) || request.?subResource.orValue('') == 'status'"
  variables:
    - name: before
      expression: "oldObject == null ? {} : oldObject.metadata.?labels.orValue({})"
    - name: added
      expression: "['networking.example.net/gateway', 'networking.example.net/compute'].filter(k, object.metadata.?labels.orValue({})[?k].orValue('') == 'true' && variables.before[?k].orValue('') != 'true')"
  validations:
    - expression: "size(variables.added) == 0"
      messageExpression: "'a node may not give itself the label ' + variables.added[0] + '; set it with kubectl label, or set nodesLabelThemselves in the chart of bgplb'"
      reason: Forbidden  # after this reason, a restarted kubelet looks for its existing Node
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: bgplb-node-roles
  labels: {app.kubernetes.io/part-of: bgplb}
spec:
  policyName: bgplb-node-roles
  validationActions: [Deny]
---
# The same for the labels of any `nodeSelector`. It may name labels that every kubelet registers with, so it does not
# apply to a new Node, which has no certificate for etcd yet.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: bgplb-node-selectors
  labels: {app.kubernetes.io/part-of: bgplb}
spec:
  failurePolicy: Ignore  # with Fail, no node could report until the API server has loaded the EdgeGateways
  paramKind: {apiVersion: networking.example.net/v1alpha1, kind: EdgeGateway}
  matchConstraints:
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], operations: [UPDATE], resources: [nodes, nodes/status]}
  matchConditions:
    - name: a-node-changes-its-labels
      expression: "'system:nodes' in request.userInfo.?groups.orValue([]) && object.metadata.?labels.orValue({}) != oldObject.metadata.?labels.orValue({})"
  variables:
    - name: selector
      expression: "params.spec.?nodeSelector.orValue({})"
    {{- range $name, $object := dict "isSelected" "object" "wasSelected" "oldObject" }}
    - name: {{ $name }}
      expression: "variables.selector.all(k, k in {{ $object }}.metadata.?labels.orValue({}) && {{ $object }}.metadata.labels[k] == variables.selector[k])"
    {{- end }}
  validations:
    - expression: "!variables.isSelected || variables.wasSelected"
      messageExpression: "'a node may not give itself the labels that EdgeGateway/' + params.metadata.name + ' selects; set them with kubectl label, or set nodesLabelThemselves in the chart of bgplb'"
      reason: Forbidden
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: bgplb-node-selectors
  labels: {app.kubernetes.io/part-of: bgplb}
spec:
  policyName: bgplb-node-selectors
  validationActions: [Deny]
  paramRef: {selector: {}, parameterNotFoundAction: Allow}
{{- end }}
