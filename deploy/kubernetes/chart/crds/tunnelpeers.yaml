# Generated from the models (`make crds`); do not edit.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: tunnelpeers.networking.example.net
  labels:
    app.kubernetes.io/part-of: bgplb
  annotations:
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    kustomize.toolkit.fluxcd.io/prune: disabled
spec:
  group: networking.example.net
  scope: Cluster
  names:
    kind: TunnelPeer
    listKind: TunnelPeerList
    plural: tunnelpeers
    singular: tunnelpeer
    shortNames:
    - tp
    categories:
    - bgplb
  versions:
  - name: v1alpha1
    served: true
    storage: true
    schema:
      openAPIV3Schema:
        type: object
        description: A gateway as the edges see it. Written by bgplb alone.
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
            description: Identifies the gateway.
            type: object
            properties:
              gatewayRef:
                description: 'Name of its EdgeGateway. Allowed: a DNS label: 1 to 63 of a-z, 0-9 and ''-'', not beginning
                  or ending with ''-'' (RFC 1123).'
                type: string
                maxLength: 63
                x-kubernetes-validations:
                - message: 'must be a DNS label: 1 to 63 of a-z, 0-9 and ''-'', not beginning or ending with ''-'' (RFC 1123)'
                  rule: self.matches('^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?$')
              nodeName:
                description: 'Node that is the gateway. Allowed: a node''s name: DNS labels of a-z, 0-9 and ''-'', joined
                  by dots, 63 characters at most.'
                type: string
                maxLength: 63
                x-kubernetes-validations:
                - message: 'must be a node''s name: DNS labels of a-z, 0-9 and ''-'', joined by dots, 63 characters at most'
                  rule: self.matches('^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?(\\.[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?)*$')
            required:
            - gatewayRef
            - nodeName
          status:
            description: How the edges see the gateway.
            type: object
            properties:
              publicKey:
                description: 'Its public key in WireGuard. Allowed: 44 characters.'
                type: string
                maxLength: 44
              edges:
                description: 'Its tunnels, one per edge. Allowed: a list with name.'
                type: array
                maxItems: 64
                x-kubernetes-list-map-keys:
                - name
                x-kubernetes-list-type: map
                items:
                  description: The gateway's tunnel to one edge.
                  type: object
                  properties:
                    name:
                      description: 'Name of the edge. Allowed: a DNS label: 1 to 63 of a-z, 0-9 and ''-'', not beginning or
                        ending with ''-'' (RFC 1123).'
                      type: string
                      maxLength: 63
                      x-kubernetes-validations:
                      - message: 'must be a DNS label: 1 to 63 of a-z, 0-9 and ''-'', not beginning or ending with ''-'' (RFC
                          1123)'
                        rule: self.matches('^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?$')
                    address:
                      description: 'The gateway''s address in the tunnel. Allowed: an address.'
                      type: string
                      maxLength: 43
                    handshake:
                      description: 'Fresh while the WireGuard session carries traffic, Stale once it stops, Never before the
                        first handshake. Allowed: Fresh, Stale or Never.'
                      type: string
                      maxLength: 253
                      x-kubernetes-validations:
                      - rule: self in ['Fresh', 'Stale', 'Never']
                        message: must be Fresh, Stale or Never
                    lastHandshakeTime:
                      description: 'WireGuard''s last handshake, by the gateway''s clock. Allowed: an RFC 3339 time.'
                      type: string
                      maxLength: 32
                    bgp:
                      description: 'State of the private BGP session, as BIRD reports it. Allowed: ESTABLISHED and the others.'
                      type: string
                      maxLength: 32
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
    - name: EdgeGateway
      type: string
      jsonPath: .spec.gatewayRef
    - name: Handshake
      type: string
      jsonPath: .status.edges[*].handshake
    - name: BGP
      type: string
      jsonPath: .status.edges[*].bgp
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
    - name: LastHandshake
      type: string
      jsonPath: .status.edges[*].lastHandshakeTime
      priority: 1
    - name: PublicKey
      type: string
      jsonPath: .status.publicKey
      priority: 1
    selectableFields:
    - jsonPath: .spec.gatewayRef
    - jsonPath: .spec.nodeName
