# Generated from the models (`make crds`); do not edit.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: routeadvertisements.networking.example.net
  labels:
    app.kubernetes.io/part-of: bgplb
  annotations:
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    kustomize.toolkit.fluxcd.io/prune: disabled
spec:
  group: networking.example.net
  scope: Cluster
  names:
    kind: RouteAdvertisement
    listKind: RouteAdvertisementList
    plural: routeadvertisements
    singular: routeadvertisement
    shortNames:
    - ra
    categories:
    - bgplb
  versions:
  - name: v1alpha1
    served: true
    storage: true
    schema:
      openAPIV3Schema:
        type: object
        description: Which gateway carries a pool, and how the edges reach it. Written by bgplb alone.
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
            description: Identifies the pool, whose name this object shares.
            type: object
            properties:
              poolRef:
                description: 'Name of its EIPPool. Allowed: a DNS label: 1 to 63 of a-z, 0-9 and ''-'', not beginning or ending
                  with ''-'' (RFC 1123).'
                type: string
                maxLength: 63
                x-kubernetes-validations:
                - message: 'must be a DNS label: 1 to 63 of a-z, 0-9 and ''-'', not beginning or ending with ''-'' (RFC 1123)'
                  rule: self.matches('^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?$')
              gatewayRef:
                description: 'Name of the pool''s EdgeGateway. Allowed: a DNS label: 1 to 63 of a-z, 0-9 and ''-'', not beginning
                  or ending with ''-'' (RFC 1123).'
                type: string
                maxLength: 63
                x-kubernetes-validations:
                - message: 'must be a DNS label: 1 to 63 of a-z, 0-9 and ''-'', not beginning or ending with ''-'' (RFC 1123)'
                  rule: self.matches('^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?$')
            required:
            - poolRef
            - gatewayRef
          status:
            description: The pool's active gateway and next hops. With `spread` they are those of shard 0, and `state` is
              the worst.
            type: object
            properties:
              state:
                description: 'State of the pool. Allowed: ActiveHealthy and the others.'
                type: string
                maxLength: 64
              activePeer:
                description: 'Gateway that carries the pool. Allowed: a node''s name: DNS labels of a-z, 0-9 and ''-'', joined
                  by dots, 63 characters at most.'
                type: string
                maxLength: 63
                x-kubernetes-validations:
                - message: 'must be a node''s name: DNS labels of a-z, 0-9 and ''-'', joined by dots, 63 characters at most'
                  rule: self.matches('^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?(\\.[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?)*$')
              standbyPeer:
                description: 'Gateway that would take over. Allowed: a node''s name: DNS labels of a-z, 0-9 and ''-'', joined
                  by dots, 63 characters at most.'
                type: string
                maxLength: 63
                x-kubernetes-validations:
                - message: 'must be a node''s name: DNS labels of a-z, 0-9 and ''-'', joined by dots, 63 characters at most'
                  rule: self.matches('^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?(\\.[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?)*$')
              epoch:
                description: 'Epoch of the last change of owner. Allowed: a number.'
                type: integer
                format: int64
              nextHops:
                description: 'Next hop on each edge. Allowed: a list with edge and address.'
                type: array
                maxItems: 64
                x-kubernetes-list-map-keys:
                - edge
                x-kubernetes-list-type: map
                items:
                  description: Where one edge sends the pool's packets.
                  type: object
                  properties:
                    edge:
                      description: 'Name of the edge. Allowed: a DNS label: 1 to 63 of a-z, 0-9 and ''-'', not beginning or
                        ending with ''-'' (RFC 1123).'
                      type: string
                      maxLength: 63
                      x-kubernetes-validations:
                      - message: 'must be a DNS label: 1 to 63 of a-z, 0-9 and ''-'', not beginning or ending with ''-'' (RFC
                          1123)'
                        rule: self.matches('^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?$')
                    address:
                      description: 'The active gateway''s address in the tunnel. Allowed: an address.'
                      type: string
                      maxLength: 43
                  required:
                  - edge
                  - address
              lastMove:
                description: 'The last change of gateway. Allowed: a mapping.'
                type: object
                properties:
                  from:
                    description: 'Previous gateway. Allowed: a node''s name: DNS labels of a-z, 0-9 and ''-'', joined by dots,
                      63 characters at most.'
                    type: string
                    maxLength: 63
                    x-kubernetes-validations:
                    - message: 'must be a node''s name: DNS labels of a-z, 0-9 and ''-'', joined by dots, 63 characters at
                        most'
                      rule: self.matches('^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?(\\.[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?)*$')
                  to:
                    description: 'New gateway. Allowed: a node''s name: DNS labels of a-z, 0-9 and ''-'', joined by dots,
                      63 characters at most.'
                    type: string
                    maxLength: 63
                    x-kubernetes-validations:
                    - message: 'must be a node''s name: DNS labels of a-z, 0-9 and ''-'', joined by dots, 63 characters at
                        most'
                      rule: self.matches('^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?(\\.[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?)*$')
                  at:
                    description: 'Time at which the move finished. Allowed: a date and time.'
                    type: string
                    format: date-time
                  cause:
                    description: 'Cause, as one word. Allowed: a word.'
                    type: string
                    maxLength: 64
                  phasesMilliseconds:
                    description: 'Duration of each phase. Allowed: a mapping of numbers.'
                    type: object
                    maxProperties: 16
                    additionalProperties:
                      type: integer
                      format: int64
              prefixes:
                description: 'Prefixes that the edges send to the active gateway. Allowed: a list of prefixes.'
                type: array
                maxItems: 30000
                x-kubernetes-list-type: set
                items:
                  type: string
                  maxLength: 43
              mtu:
                description: 'MTU of the path, in bytes. Allowed: a number.'
                type: integer
                format: int64
              activePeers:
                description: 'With `spread`: the gateways of all shards. Allowed: names, separated by commas.'
                type: string
                maxLength: 4096
              shards:
                description: 'With `spread`: each share of the clients. Allowed: a list with name.'
                type: array
                maxItems: 16
                x-kubernetes-list-map-keys:
                - name
                x-kubernetes-list-type: map
                items:
                  description: The route of one share of the clients of an active-active pool.
                  type: object
                  properties:
                    state:
                      description: 'State of the pool. Allowed: ActiveHealthy and the others.'
                      type: string
                      maxLength: 64
                    activePeer:
                      description: 'Gateway that carries the pool. Allowed: a node''s name: DNS labels of a-z, 0-9 and ''-'',
                        joined by dots, 63 characters at most.'
                      type: string
                      maxLength: 63
                      x-kubernetes-validations:
                      - message: 'must be a node''s name: DNS labels of a-z, 0-9 and ''-'', joined by dots, 63 characters
                          at most'
                        rule: self.matches('^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?(\\.[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?)*$')
                    standbyPeer:
                      description: 'Gateway that would take over. Allowed: a node''s name: DNS labels of a-z, 0-9 and ''-'',
                        joined by dots, 63 characters at most.'
                      type: string
                      maxLength: 63
                      x-kubernetes-validations:
                      - message: 'must be a node''s name: DNS labels of a-z, 0-9 and ''-'', joined by dots, 63 characters
                          at most'
                        rule: self.matches('^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?(\\.[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?)*$')
                    epoch:
                      description: 'Epoch of the last change of owner. Allowed: a number.'
                      type: integer
                      format: int64
                    nextHops:
                      description: 'Next hop on each edge. Allowed: a list with edge and address.'
                      type: array
                      maxItems: 64
                      x-kubernetes-list-map-keys:
                      - edge
                      x-kubernetes-list-type: map
                      items:
                        description: Where one edge sends the pool's packets.
                        type: object
                        properties:
                          edge:
                            description: 'Name of the edge. Allowed: a DNS label: 1 to 63 of a-z, 0-9 and ''-'', not beginning
                              or ending with ''-'' (RFC 1123).'
                            type: string
                            maxLength: 63
                            x-kubernetes-validations:
                            - message: 'must be a DNS label: 1 to 63 of a-z, 0-9 and ''-'', not beginning or ending with ''-''
                                (RFC 1123)'
                              rule: self.matches('^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?$')
                          address:
                            description: 'The active gateway''s address in the tunnel. Allowed: an address.'
                            type: string
                            maxLength: 43
                        required:
                        - edge
                        - address
                    lastMove:
                      description: 'The last change of gateway. Allowed: a mapping.'
                      type: object
                      properties:
                        from:
                          description: 'Previous gateway. Allowed: a node''s name: DNS labels of a-z, 0-9 and ''-'', joined
                            by dots, 63 characters at most.'
                          type: string
                          maxLength: 63
                          x-kubernetes-validations:
                          - message: 'must be a node''s name: DNS labels of a-z, 0-9 and ''-'', joined by dots, 63 characters
                              at most'
                            rule: self.matches('^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?(\\.[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?)*$')
                        to:
                          description: 'New gateway. Allowed: a node''s name: DNS labels of a-z, 0-9 and ''-'', joined by
                            dots, 63 characters at most.'
                          type: string
                          maxLength: 63
                          x-kubernetes-validations:
                          - message: 'must be a node''s name: DNS labels of a-z, 0-9 and ''-'', joined by dots, 63 characters
                              at most'
                            rule: self.matches('^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?(\\.[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?)*$')
                        at:
                          description: 'Time at which the move finished. Allowed: a date and time.'
                          type: string
                          format: date-time
                        cause:
                          description: 'Cause, as one word. Allowed: a word.'
                          type: string
                          maxLength: 64
                        phasesMilliseconds:
                          description: 'Duration of each phase. Allowed: a mapping of numbers.'
                          type: object
                          maxProperties: 16
                          additionalProperties:
                            type: integer
                            format: int64
                    name:
                      description: 'Name of the shard. Allowed: POOL.INDEX.'
                      type: string
                      maxLength: 66
                  required:
                  - name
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
        - rule: self.spec == oldSelf.spec
          message: this object is managed by bgplb
    subresources:
      status: {}
    additionalPrinterColumns:
    - name: State
      type: string
      jsonPath: .status.state
    - name: Active
      type: string
      jsonPath: .status['activePeers','activePeer']
    - name: Standby
      type: string
      jsonPath: .status.standbyPeer
    - name: Epoch
      type: integer
      jsonPath: .status.epoch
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
    - name: Prefixes
      type: string
      jsonPath: .status.prefixes
      priority: 1
    - name: MTU
      type: integer
      jsonPath: .status.mtu
      priority: 1
    selectableFields:
    - jsonPath: .spec.gatewayRef
    - jsonPath: .status.activePeer
