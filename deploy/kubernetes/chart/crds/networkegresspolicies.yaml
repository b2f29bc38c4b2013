# Generated from the models (`make crds`); do not edit.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: networkegresspolicies.networking.example.net
  labels:
    app.kubernetes.io/part-of: bgplb
  annotations:
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    kustomize.toolkit.fluxcd.io/prune: disabled
spec:
  group: networking.example.net
  scope: Namespaced
  names:
    kind: NetworkEgressPolicy
    listKind: NetworkEgressPolicyList
    plural: networkegresspolicies
    singular: networkegresspolicy
    shortNames:
    - nep
    categories:
    - bgplb
  versions:
  - name: v1alpha1
    served: true
    storage: true
    schema:
      openAPIV3Schema:
        type: object
        description: Gives a tenant's network access to the internet.
        required:
        - spec
        properties:
          apiVersion:
            type: string
          kind:
            type: string
          metadata:
            type: object
          spec:
            description: The tenant network that gets internet access for as long as this object exists.
            type: object
            properties:
              vpcRef:
                description: 'The tenant''s VPC. Allowed: a case-sensitive id: 1 to 63 of A-Z, a-z, 0-9 and ''-'', not beginning
                  or ending with ''-''.'
                type: string
                maxLength: 63
                x-kubernetes-validations:
                - message: 'must be a case-sensitive id: 1 to 63 of A-Z, a-z, 0-9 and ''-'', not beginning or ending with
                    ''-'''
                  rule: self.matches('^[A-Za-z0-9]([-A-Za-z0-9]{0,61}[A-Za-z0-9])?$')
              vpcAttachmentRef:
                description: 'Name of the tenant''s network on its compute nodes. Allowed: a case-sensitive id: 1 to 63 of
                  A-Z, a-z, 0-9 and ''-'', not beginning or ending with ''-''.'
                type: string
                maxLength: 63
                x-kubernetes-validations:
                - message: 'must be a case-sensitive id: 1 to 63 of A-Z, a-z, 0-9 and ''-'', not beginning or ending with
                    ''-'''
                  rule: self.matches('^[A-Za-z0-9]([-A-Za-z0-9]{0,61}[A-Za-z0-9])?$')
            required:
            - vpcRef
            - vpcAttachmentRef
          status:
            description: Observed state of the policy.
            type: object
            properties:
              observedGeneration:
                description: 'Generation of `spec` that this status describes. Allowed: a number.'
                type: integer
                format: int64
              state:
                description: 'State of the policy''s state machine. Allowed: a state of `bgplb fsm table --kind egress-policy`.'
                type: string
                maxLength: 32
              assignedGatewayNode:
                description: 'The policy''s NetworkGateway; it stays the same. Allowed: a DNS label: 1 to 63 of a-z, 0-9 and
                  ''-'', not beginning or ending with ''-'' (RFC 1123).'
                type: string
                maxLength: 63
                x-kubernetes-validations:
                - message: 'must be a DNS label: 1 to 63 of a-z, 0-9 and ''-'', not beginning or ending with ''-'' (RFC 1123)'
                  rule: self.matches('^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?$')
              assignedTime:
                description: 'When it was assigned; after a restore, the later one counts. Allowed: an RFC 3339 time.'
                type: string
                maxLength: 32
              servingGatewayNode:
                description: 'Gateway that forwards its packets now. Allowed: a node''s name: DNS labels of a-z, 0-9 and ''-'',
                  joined by dots, 63 characters at most.'
                type: string
                maxLength: 63
                x-kubernetes-validations:
                - message: 'must be a node''s name: DNS labels of a-z, 0-9 and ''-'', joined by dots, 63 characters at most'
                  rule: self.matches('^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?(\\.[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?)*$')
              conditions:
                description: 'Conditions of the object. Allowed: a list with type and status.'
                type: array
                maxItems: 16
                x-kubernetes-list-map-keys:
                - type
                x-kubernetes-list-type: map
                items:
                  description: 'Condition of an object, in the usual form of Kubernetes. `Ready`: the object works. `Advertised`:
                    the edges announce the pool. `Progressing`: a change is under way. `Degraded`: the object works, but may
                    soon fail; `message` has the reason. `Allocatable`: MetalLB assigns addresses of the pool to Services.
                    `Shrinking`: a removed prefix stays until no Service uses it. `PortsAvailable`: a NetworkGateway has enough
                    source ports, or a policy is below its connection limit. `Accepted`: a policy has a NetworkGateway. `Claimed`:
                    addresses are kept for objects that the cluster has lost. `SurvivesPowerCut`: a standby would continue
                    the pool''s connections. `FinishingConnections`: some remain on a former owner. `Drained`: a gateway in
                    maintenance has no pool and no connection left.'
                  type: object
                  properties:
                    type:
                      description: 'Type of the condition. Allowed: Ready, Advertised, Progressing, Degraded and the others.'
                      type: string
                      maxLength: 316
                    status:
                      description: 'Whether the condition is true. Allowed: True, False or Unknown.'
                      type: string
                      maxLength: 253
                      x-kubernetes-validations:
                      - rule: self in ['True', 'False', 'Unknown']
                        message: must be True, False or Unknown
                    observedGeneration:
                      description: 'Generation of the object that this condition describes. Allowed: a number.'
                      type: integer
                      format: int64
                    lastTransitionTime:
                      description: 'Time of the last change of `status`. Allowed: a date and time.'
                      type: string
                      format: date-time
                    reason:
                      description: 'Machine-readable reason. Allowed: a word in CamelCase.'
                      type: string
                      maxLength: 1024
                    message:
                      description: 'Human-readable reason. Allowed: a string.'
                      type: string
                      maxLength: 32768
                  required:
                  - type
                  - status
                  - lastTransitionTime
                  - reason
        x-kubernetes-validations:
        - rule: self.metadata.name.matches('^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?$')
          message: 'metadata.name: must be a DNS label: 1 to 63 of a-z, 0-9 and ''-'', not beginning or ending with ''-''
            (RFC 1123)'
    subresources:
      status: {}
    additionalPrinterColumns:
    - name: VPC
      type: string
      jsonPath: .spec.vpcRef
    - name: Attachment
      type: string
      jsonPath: .spec.vpcAttachmentRef
    - name: State
      type: string
      jsonPath: .status.state
    - name: Gateway
      type: string
      jsonPath: .status.servingGatewayNode
    - name: Ready
      type: string
      jsonPath: .status.conditions[?(@.type=='Ready')].status
    - name: Age
      type: date
      jsonPath: .metadata.creationTimestamp
    - name: Reason
      type: string
      jsonPath: .status.conditions[?(@.type=='Ready')].reason
      priority: 1
    - name: Assigned
      type: string
      jsonPath: .status.assignedGatewayNode
      priority: 1
    selectableFields:
    - jsonPath: .spec.vpcRef
