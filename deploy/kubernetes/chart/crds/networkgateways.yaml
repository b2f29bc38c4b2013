# Generated from the models (`make crds`); do not edit.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: networkgateways.networking.example.net
  labels:
    app.kubernetes.io/part-of: bgplb
  annotations:
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    kustomize.toolkit.fluxcd.io/prune: disabled
spec:
  group: networking.example.net
  scope: Cluster
  names:
    kind: NetworkGateway
    listKind: NetworkGatewayList
    plural: networkgateways
    singular: networkgateway
    shortNames:
    - ngw
    categories:
    - bgplb
  versions:
  - name: v1alpha1
    served: true
    storage: true
    schema:
      openAPIV3Schema:
        type: object
        description: 'Internet access for tenants: a public address, and the SRv6 segments that lead to it.'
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
            description: A public SNAT address and the SRv6 locator that leads to it. With neither, the gateway offers no
              egress.
            type: object
            properties:
              poolRef:
                description: 'Name of the EIPPool with the tenants'' public addresses; the gateway that owns it forwards their
                  packets. Allowed: a DNS label: 1 to 63 of a-z, 0-9 and ''-'', not beginning or ending with ''-'' (RFC 1123).'
                type: string
                maxLength: 63
                x-kubernetes-validations:
                - message: 'must be a DNS label: 1 to 63 of a-z, 0-9 and ''-'', not beginning or ending with ''-'' (RFC 1123)'
                  rule: self.matches('^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?$')
              egressSID:
                description: 'IPv6 prefix (locator) of the SRv6 segments that tenants'' packets are sent to. Set together
                  with poolRef. Allowed: an IPv6 prefix of /32 to /112 without host bits, such as 2001:db8:5000::/48.'
                type: string
                maxLength: 43
                x-kubernetes-validations:
                - message: must be an IPv6 prefix of /32 to /112 without host bits, such as 2001:db8:5000::/48
                  messageExpression: 'isCIDR(self) && !(cidr(self) == cidr(self).masked()) ? ''host bits are set; the prefix
                    is %s''.format([string(cidr(self).masked())]) : isIP(self) ? ''must be an IPv6 prefix of /32 to /112 without
                    host bits, such as 2001:db8:5000::/48; a single address is %s/%d''.format([self, ip(self).family() ==
                    4 ? 32 : 128]) : ''must be an IPv6 prefix of /32 to /112 without host bits, such as 2001:db8:5000::/48'''
                  rule: isCIDR(self) && cidr(self) == cidr(self).masked() && ((cidr(self).ip().family() == 6 && cidr(self).prefixLength()
                    >= 32 && cidr(self).prefixLength() <= 112)) && !cidr('::/8').containsIP(cidr(self).ip()) && !cidr('fe80::/10').containsIP(cidr(self).ip())
                    && !cidr('ff00::/8').containsIP(cidr(self).ip()) && !cidr('2002::/16').containsIP(cidr(self).ip())
              inner:
                description: 'Prefixes for the tenants'' addresses between compute node and gateway, one per IP version. Allowed:
                  a list of one or two prefixes, of different families.'
                type: array
                maxItems: 2
                items:
                  type: string
                  maxLength: 43
                  x-kubernetes-validations:
                  - message: must be an IPv4 prefix of /10 to /30 or an IPv6 prefix of /32 to /112 without host bits
                    messageExpression: 'isCIDR(self) && !(cidr(self) == cidr(self).masked()) ? ''host bits are set; the prefix
                      is %s''.format([string(cidr(self).masked())]) : isIP(self) ? ''must be an IPv4 prefix of /10 to /30
                      or an IPv6 prefix of /32 to /112 without host bits; a single address is %s/%d''.format([self, ip(self).family()
                      == 4 ? 32 : 128]) : ''must be an IPv4 prefix of /10 to /30 or an IPv6 prefix of /32 to /112 without
                      host bits'''
                    rule: isCIDR(self) && cidr(self) == cidr(self).masked() && ((cidr(self).ip().family() == 4 && cidr(self).prefixLength()
                      >= 10 && cidr(self).prefixLength() <= 30) || (cidr(self).ip().family() == 6 && cidr(self).prefixLength()
                      >= 32 && cidr(self).prefixLength() <= 112))
                  - message: must be routable
                    messageExpression: '(isCIDR(self) ? (cidr(''0.0.0.0/8'').containsIP(cidr(self).ip()) && cidr(''0.0.0.0/8'').prefixLength()
                      <= cidr(self).prefixLength()) : isIP(self.find(''^[^- ]*'')) && cidr(''0.0.0.0/8'').containsIP(self.find(''^[^-
                      ]*''))) ? ''must be routable, but 0.0.0.0/8 is not (this network)'' : (isCIDR(self) ? (cidr(''127.0.0.0/8'').containsIP(cidr(self).ip())
                      && cidr(''127.0.0.0/8'').prefixLength() <= cidr(self).prefixLength()) : isIP(self.find(''^[^- ]*''))
                      && cidr(''127.0.0.0/8'').containsIP(self.find(''^[^- ]*''))) ? ''must be routable, but 127.0.0.0/8 is
                      not (loopback)'' : (isCIDR(self) ? (cidr(''224.0.0.0/4'').containsIP(cidr(self).ip()) && cidr(''224.0.0.0/4'').prefixLength()
                      <= cidr(self).prefixLength()) : isIP(self.find(''^[^- ]*'')) && cidr(''224.0.0.0/4'').containsIP(self.find(''^[^-
                      ]*''))) ? ''must be routable, but 224.0.0.0/4 is not (multicast)'' : (isCIDR(self) ? (cidr(''::/32'').containsIP(cidr(self).ip())
                      && cidr(''::/32'').prefixLength() <= cidr(self).prefixLength()) : isIP(self.find(''^[^- ]*'')) && cidr(''::/32'').containsIP(self.find(''^[^-
                      ]*''))) ? ''must be routable, but ::/32 is not (unspecified, loopback and IPv4-mapped)'' : (isCIDR(self)
                      ? (cidr(''fe80::/10'').containsIP(cidr(self).ip()) && cidr(''fe80::/10'').prefixLength() <= cidr(self).prefixLength())
                      : isIP(self.find(''^[^- ]*'')) && cidr(''fe80::/10'').containsIP(self.find(''^[^- ]*''))) ? ''must be
                      routable, but fe80::/10 is not (link-local)'' : (isCIDR(self) ? (cidr(''ff00::/8'').containsIP(cidr(self).ip())
                      && cidr(''ff00::/8'').prefixLength() <= cidr(self).prefixLength()) : isIP(self.find(''^[^- ]*'')) &&
                      cidr(''ff00::/8'').containsIP(self.find(''^[^- ]*''))) ? ''must be routable, but ff00::/8 is not (multicast)''
                      : ''must be routable'''
                    rule: '!((isCIDR(self) ? (cidr(''0.0.0.0/8'').containsIP(cidr(self).ip()) && cidr(''0.0.0.0/8'').prefixLength()
                      <= cidr(self).prefixLength()) : isIP(self.find(''^[^- ]*'')) && cidr(''0.0.0.0/8'').containsIP(self.find(''^[^-
                      ]*''))) || (isCIDR(self) ? (cidr(''127.0.0.0/8'').containsIP(cidr(self).ip()) && cidr(''127.0.0.0/8'').prefixLength()
                      <= cidr(self).prefixLength()) : isIP(self.find(''^[^- ]*'')) && cidr(''127.0.0.0/8'').containsIP(self.find(''^[^-
                      ]*''))) || (isCIDR(self) ? (cidr(''224.0.0.0/4'').containsIP(cidr(self).ip()) && cidr(''224.0.0.0/4'').prefixLength()
                      <= cidr(self).prefixLength()) : isIP(self.find(''^[^- ]*'')) && cidr(''224.0.0.0/4'').containsIP(self.find(''^[^-
                      ]*''))) || (isCIDR(self) ? (cidr(''::/32'').containsIP(cidr(self).ip()) && cidr(''::/32'').prefixLength()
                      <= cidr(self).prefixLength()) : isIP(self.find(''^[^- ]*'')) && cidr(''::/32'').containsIP(self.find(''^[^-
                      ]*''))) || (isCIDR(self) ? (cidr(''fe80::/10'').containsIP(cidr(self).ip()) && cidr(''fe80::/10'').prefixLength()
                      <= cidr(self).prefixLength()) : isIP(self.find(''^[^- ]*'')) && cidr(''fe80::/10'').containsIP(self.find(''^[^-
                      ]*''))) || (isCIDR(self) ? (cidr(''ff00::/8'').containsIP(cidr(self).ip()) && cidr(''ff00::/8'').prefixLength()
                      <= cidr(self).prefixLength()) : isIP(self.find(''^[^- ]*'')) && cidr(''ff00::/8'').containsIP(self.find(''^[^-
                      ]*''))))'
                x-kubernetes-validations:
                - rule: size(self) >= 1
                  message: must be a list of one or two prefixes, of different families
              maxConnectionsPerTenant:
                description: 'Connections that a policy may have on each of its compute nodes. Default: 8192, which only warns
                  if a version without limits accepted this object. Allowed: 1 to 1000000, or 0 for no limit.'
                type: integer
                format: int64
                x-kubernetes-validations:
                - rule: self >= 0 && self <= 1000000
                  message: must be 1 to 1000000, or 0 for no limit
            x-kubernetes-validations:
            - message: must be poolRef and egressSID together, or neither for a gateway without egress
              rule: has(self.poolRef) == has(self.egressSID)
          status:
            description: Observed state of the egress gateway. Address and locator are both set or both absent.
            type: object
            properties:
              observedGeneration:
                description: 'Generation of `spec` that this status describes. Allowed: a number.'
                type: integer
                format: int64
              egressAddress:
                description: 'Public addresses of the tenants. Allowed: a list of one or two addresses.'
                type: array
                maxItems: 2
                x-kubernetes-list-type: set
                items:
                  type: string
                  maxLength: 43
              egressSID:
                description: 'IPv6 prefix (locator) of the SRv6 segments that lead to them. Allowed: an IPv6 prefix.'
                type: string
                maxLength: 43
              srv6Address:
                description: 'The serving gateway''s own address in the fabric. Allowed: an IPv6 address.'
                type: string
                maxLength: 39
              servingGatewayNode:
                description: 'Gateway that forwards the tenants'' packets now. Allowed: a node''s name: DNS labels of a-z,
                  0-9 and ''-'', joined by dots, 63 characters at most.'
                type: string
                maxLength: 63
                x-kubernetes-validations:
                - message: 'must be a node''s name: DNS labels of a-z, 0-9 and ''-'', joined by dots, 63 characters at most'
                  rule: self.matches('^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?(\\.[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?)*$')
              standbyGatewayNode:
                description: 'Gateway that would take over. Allowed: a node''s name: DNS labels of a-z, 0-9 and ''-'', joined
                  by dots, 63 characters at most.'
                type: string
                maxLength: 63
                x-kubernetes-validations:
                - message: 'must be a node''s name: DNS labels of a-z, 0-9 and ''-'', joined by dots, 63 characters at most'
                  rule: self.matches('^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?(\\.[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?)*$')
              policies:
                description: 'Number of policies that use this NetworkGateway. Allowed: a number.'
                type: integer
                format: int64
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
    - name: Address
      type: string
      jsonPath: .status.egressAddress
    - name: Gateway
      type: string
      jsonPath: .status.servingGatewayNode
    - name: Standby
      type: string
      jsonPath: .status.standbyGatewayNode
    - name: Policies
      type: integer
      jsonPath: .status.policies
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
    - name: SID
      type: string
      jsonPath: .status.egressSID
      priority: 1
    selectableFields:
    - jsonPath: .spec.poolRef
