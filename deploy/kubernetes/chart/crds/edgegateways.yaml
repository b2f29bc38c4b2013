# Generated from the models (`make crds`); do not edit.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: edgegateways.networking.example.net
  labels:
    app.kubernetes.io/part-of: bgplb
  annotations:
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    kustomize.toolkit.fluxcd.io/prune: disabled
spec:
  group: networking.example.net
  scope: Cluster
  names:
    kind: EdgeGateway
    listKind: EdgeGatewayList
    plural: edgegateways
    singular: edgegateway
    shortNames:
    - eg
    categories:
    - bgplb
  versions:
  - name: v1alpha1
    served: true
    storage: true
    schema:
      openAPIV3Schema:
        type: object
        description: Edge routers and the gateways that connect to them.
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
            description: A group of gateways, and the edge servers that they connect to.
            type: object
            properties:
              edges:
                description: 'Edge routers; each serves all pools that name this EdgeGateway. Allowed: a list of 1 to 64 edges,
                  each with name, endpoint and asn.'
                type: array
                maxItems: 64
                x-kubernetes-list-map-keys:
                - name
                x-kubernetes-list-type: map
                items:
                  description: One edge router.
                  type: object
                  properties:
                    name:
                      description: 'Name of its edge agent. Allowed: a DNS label: 1 to 63 of a-z, 0-9 and ''-'', not beginning
                        or ending with ''-'' (RFC 1123).'
                      type: string
                      maxLength: 63
                      x-kubernetes-validations:
                      - message: 'must be a DNS label: 1 to 63 of a-z, 0-9 and ''-'', not beginning or ending with ''-'' (RFC
                          1123)'
                        rule: self.matches('^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?$')
                    endpoint:
                      description: 'Public address at which gateways reach it. Allowed: an IP address or a host name, without
                        a port.'
                      type: string
                      maxLength: 253
                      x-kubernetes-validations:
                      - message: must be an IP address or a host name, without a port (ports follow from tunnel.portBase)
                        rule: isIP(self) || (self.matches('^[A-Za-z0-9]([-A-Za-z0-9]{0,61}[A-Za-z0-9])?(\\.[A-Za-z0-9]([-A-Za-z0-9]{0,61}[A-Za-z0-9])?)*$')
                          && !self.matches('^[0-9.]+$'))
                    asn:
                      description: 'Its AS number in the private BGP. Allowed: 1 to 4294967294, but not 23456 or 65535 (RFC
                        6793, RFC 7300).'
                      type: integer
                      format: int64
                      x-kubernetes-validations:
                      - message: must be 1 to 4294967294, but not 23456 or 65535 (RFC 6793, RFC 7300)
                        rule: self >= 1 && self <= 4294967294 && self != 23456 && self != 65535
                  required:
                  - name
                  - endpoint
                  - asn
                x-kubernetes-validations:
                - rule: size(self) >= 1
                  message: must be a list of 1 to 64 edges, each with name, endpoint and asn
              gateways:
                description: 'Names of the gateways (`name` in their configuration) that may carry the pools. Allowed: a list
                  of up to 255 names.'
                type: array
                maxItems: 255
                x-kubernetes-list-type: set
                items:
                  type: string
                  maxLength: 63
                  x-kubernetes-validations:
                  - message: 'must be a node''s name: DNS labels of a-z, 0-9 and ''-'', joined by dots, 63 characters at most'
                    rule: self.matches('^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?(\\.[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?)*$')
              backupGateways:
                description: 'Gateways that hold a pool only while no other can, such as one on a metered line. A pool''s
                  own `gateways` override this. Allowed: a list of up to 255 names.'
                type: array
                maxItems: 255
                x-kubernetes-list-type: set
                items:
                  type: string
                  maxLength: 63
                  x-kubernetes-validations:
                  - message: 'must be a node''s name: DNS labels of a-z, 0-9 and ''-'', joined by dots, 63 characters at most'
                    rule: self.matches('^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?(\\.[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?)*$')
              gatewayASN:
                description: 'AS number of all gateways in the private BGP. Allowed: 1 to 4294967294, but not 23456 or 65535
                  (RFC 6793, RFC 7300).'
                type: integer
                format: int64
                x-kubernetes-validations:
                - message: must be 1 to 4294967294, but not 23456 or 65535 (RFC 6793, RFC 7300)
                  rule: self >= 1 && self <= 4294967294 && self != 23456 && self != 65535
              nodeSelector:
                description: 'In Kubernetes, instead of `gateways`: labels of the nodes that may carry the pools. Allowed:
                  a mapping of 1 to 16 labels.'
                type: object
                maxProperties: 16
                additionalProperties:
                  type: string
                  maxLength: 63
                  x-kubernetes-validations:
                  - message: 'must be a label''s value: at most 63 of A-Z, a-z, 0-9, ''-'', ''_'' and ''.'', with a letter
                      or digit at both ends'
                    rule: self.matches('^([A-Za-z0-9]([-A-Za-z0-9_.]{0,61}[A-Za-z0-9])?)?$')
                x-kubernetes-validations:
                - rule: size(self) >= 1
                  message: must be a mapping of 1 to 16 labels
                - message: 'must be a label''s key: 1 to 63 of A-Z, a-z, 0-9, ''-'', ''_'' and ''.'', maybe after a DNS name
                    and ''/'''
                  rule: self.all(k, k.size() <= 253 && k.matches('^([a-z0-9]([-a-z0-9]*[a-z0-9])?(\\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*/)?[A-Za-z0-9]([-A-Za-z0-9_.]{0,61}[A-Za-z0-9])?$'))
              tunnel:
                description: 'The tunnels. Allowed: a mapping.'
                type: object
                properties:
                  mtu:
                    description: 'MTU of the tunnels, in bytes. Allowed: 1280 to 1420 bytes. Default: 1280.'
                    type: integer
                    format: int64
                    x-kubernetes-validations:
                    - rule: self >= 1280 && self <= 1420
                      message: must be 1280 to 1420 bytes
                  maxMtu:
                    description: 'If above `mtu`: the MTU for all but TCP, as far as probes prove that every path carries
                      it. Allowed: 1280 to 1420 bytes. Default: 1280.'
                    type: integer
                    format: int64
                    x-kubernetes-validations:
                    - rule: self >= 1280 && self <= 1420
                      message: must be 1280 to 1420 bytes
                  keepaliveSeconds:
                    description: 'WireGuard''s persistent keepalive; it keeps the NAT mapping open. Allowed: 1 to 3600 seconds.
                      Default: 25.'
                    type: integer
                    format: int64
                    x-kubernetes-validations:
                    - rule: self >= 1 && self <= 3600
                      message: must be 1 to 3600 seconds
                  portBase:
                    description: 'UDP port on each edge for the first gateway; the others get the ports after it. Allowed:
                      1024 to 65280. Default: 51820.'
                    type: integer
                    format: int64
                    x-kubernetes-validations:
                    - rule: self >= 1024 && self <= 65280
                      message: must be 1024 to 65280
                  ipv4:
                    description: 'IPv4 range for the tunnels: a /24 per gateway, with a /31 per edge. Allowed: an IPv4 prefix
                      such as 10.77.0.0/16. Default: 10.77.0.0/16.'
                    type: string
                    maxLength: 43
                    x-kubernetes-validations:
                    - message: must be an IPv4 prefix of /16 or shorter without host bits, such as 10.77.0.0/16
                      messageExpression: 'isCIDR(self) && !(cidr(self) == cidr(self).masked()) ? ''host bits are set; the
                        prefix is %s''.format([string(cidr(self).masked())]) : isIP(self) ? ''must be an IPv4 prefix of /16
                        or shorter without host bits, such as 10.77.0.0/16; a single address is %s/%d''.format([self, ip(self).family()
                        == 4 ? 32 : 128]) : ''must be an IPv4 prefix of /16 or shorter without host bits, such as 10.77.0.0/16'''
                      rule: isCIDR(self) && cidr(self) == cidr(self).masked() && ((cidr(self).ip().family() == 4 && cidr(self).prefixLength()
                        >= 0 && cidr(self).prefixLength() <= 16))
                    - message: must be routable
                      messageExpression: '(isCIDR(self) ? (cidr(''0.0.0.0/8'').containsIP(cidr(self).ip()) && cidr(''0.0.0.0/8'').prefixLength()
                        <= cidr(self).prefixLength()) : isIP(self.find(''^[^- ]*'')) && cidr(''0.0.0.0/8'').containsIP(self.find(''^[^-
                        ]*''))) ? ''must be routable, but 0.0.0.0/8 is not (this network)'' : (isCIDR(self) ? (cidr(''127.0.0.0/8'').containsIP(cidr(self).ip())
                        && cidr(''127.0.0.0/8'').prefixLength() <= cidr(self).prefixLength()) : isIP(self.find(''^[^- ]*''))
                        && cidr(''127.0.0.0/8'').containsIP(self.find(''^[^- ]*''))) ? ''must be routable, but 127.0.0.0/8
                        is not (loopback)'' : (isCIDR(self) ? (cidr(''224.0.0.0/4'').containsIP(cidr(self).ip()) && cidr(''224.0.0.0/4'').prefixLength()
                        <= cidr(self).prefixLength()) : isIP(self.find(''^[^- ]*'')) && cidr(''224.0.0.0/4'').containsIP(self.find(''^[^-
                        ]*''))) ? ''must be routable, but 224.0.0.0/4 is not (multicast)'' : (isCIDR(self) ? (cidr(''::/32'').containsIP(cidr(self).ip())
                        && cidr(''::/32'').prefixLength() <= cidr(self).prefixLength()) : isIP(self.find(''^[^- ]*'')) &&
                        cidr(''::/32'').containsIP(self.find(''^[^- ]*''))) ? ''must be routable, but ::/32 is not (unspecified,
                        loopback and IPv4-mapped)'' : (isCIDR(self) ? (cidr(''fe80::/10'').containsIP(cidr(self).ip()) &&
                        cidr(''fe80::/10'').prefixLength() <= cidr(self).prefixLength()) : isIP(self.find(''^[^- ]*'')) &&
                        cidr(''fe80::/10'').containsIP(self.find(''^[^- ]*''))) ? ''must be routable, but fe80::/10 is not
                        (link-local)'' : (isCIDR(self) ? (cidr(''ff00::/8'').containsIP(cidr(self).ip()) && cidr(''ff00::/8'').prefixLength()
                        <= cidr(self).prefixLength()) : isIP(self.find(''^[^- ]*'')) && cidr(''ff00::/8'').containsIP(self.find(''^[^-
                        ]*''))) ? ''must be routable, but ff00::/8 is not (multicast)'' : ''must be routable'''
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
                  ipv6:
                    description: 'IPv6 range for the tunnels: a /64 per gateway, with a /127 per edge. Allowed: an IPv6 prefix
                      such as fd77::/48. Default: fd77::/48.'
                    type: string
                    maxLength: 43
                    x-kubernetes-validations:
                    - message: must be an IPv6 prefix of /48 or shorter without host bits, such as fd77::/48
                      messageExpression: 'isCIDR(self) && !(cidr(self) == cidr(self).masked()) ? ''host bits are set; the
                        prefix is %s''.format([string(cidr(self).masked())]) : isIP(self) ? ''must be an IPv6 prefix of /48
                        or shorter without host bits, such as fd77::/48; a single address is %s/%d''.format([self, ip(self).family()
                        == 4 ? 32 : 128]) : ''must be an IPv6 prefix of /48 or shorter without host bits, such as fd77::/48'''
                      rule: isCIDR(self) && cidr(self) == cidr(self).masked() && ((cidr(self).ip().family() == 6 && cidr(self).prefixLength()
                        >= 0 && cidr(self).prefixLength() <= 48))
                    - message: must be routable
                      messageExpression: '(isCIDR(self) ? (cidr(''0.0.0.0/8'').containsIP(cidr(self).ip()) && cidr(''0.0.0.0/8'').prefixLength()
                        <= cidr(self).prefixLength()) : isIP(self.find(''^[^- ]*'')) && cidr(''0.0.0.0/8'').containsIP(self.find(''^[^-
                        ]*''))) ? ''must be routable, but 0.0.0.0/8 is not (this network)'' : (isCIDR(self) ? (cidr(''127.0.0.0/8'').containsIP(cidr(self).ip())
                        && cidr(''127.0.0.0/8'').prefixLength() <= cidr(self).prefixLength()) : isIP(self.find(''^[^- ]*''))
                        && cidr(''127.0.0.0/8'').containsIP(self.find(''^[^- ]*''))) ? ''must be routable, but 127.0.0.0/8
                        is not (loopback)'' : (isCIDR(self) ? (cidr(''224.0.0.0/4'').containsIP(cidr(self).ip()) && cidr(''224.0.0.0/4'').prefixLength()
                        <= cidr(self).prefixLength()) : isIP(self.find(''^[^- ]*'')) && cidr(''224.0.0.0/4'').containsIP(self.find(''^[^-
                        ]*''))) ? ''must be routable, but 224.0.0.0/4 is not (multicast)'' : (isCIDR(self) ? (cidr(''::/32'').containsIP(cidr(self).ip())
                        && cidr(''::/32'').prefixLength() <= cidr(self).prefixLength()) : isIP(self.find(''^[^- ]*'')) &&
                        cidr(''::/32'').containsIP(self.find(''^[^- ]*''))) ? ''must be routable, but ::/32 is not (unspecified,
                        loopback and IPv4-mapped)'' : (isCIDR(self) ? (cidr(''fe80::/10'').containsIP(cidr(self).ip()) &&
                        cidr(''fe80::/10'').prefixLength() <= cidr(self).prefixLength()) : isIP(self.find(''^[^- ]*'')) &&
                        cidr(''fe80::/10'').containsIP(self.find(''^[^- ]*''))) ? ''must be routable, but fe80::/10 is not
                        (link-local)'' : (isCIDR(self) ? (cidr(''ff00::/8'').containsIP(cidr(self).ip()) && cidr(''ff00::/8'').prefixLength()
                        <= cidr(self).prefixLength()) : isIP(self.find(''^[^- ]*'')) && cidr(''ff00::/8'').containsIP(self.find(''^[^-
                        ]*''))) ? ''must be routable, but ff00::/8 is not (multicast)'' : ''must be routable'''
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
                  probe:
                    description: 'Addresses of the probes. Allowed: a mapping with ipv4 and ipv6.'
                    type: object
                    properties:
                      ipv4:
                        description: 'IPv4 range for the probe addresses, one per gateway. Allowed: an IPv4 prefix such as
                          10.78.0.0/24. Default: 10.78.0.0/24.'
                        type: string
                        maxLength: 43
                        x-kubernetes-validations:
                        - message: must be an IPv4 prefix of /24 or shorter without host bits, such as 10.78.0.0/24
                          messageExpression: 'isCIDR(self) && !(cidr(self) == cidr(self).masked()) ? ''host bits are set;
                            the prefix is %s''.format([string(cidr(self).masked())]) : isIP(self) ? ''must be an IPv4 prefix
                            of /24 or shorter without host bits, such as 10.78.0.0/24; a single address is %s/%d''.format([self,
                            ip(self).family() == 4 ? 32 : 128]) : ''must be an IPv4 prefix of /24 or shorter without host
                            bits, such as 10.78.0.0/24'''
                          rule: isCIDR(self) && cidr(self) == cidr(self).masked() && ((cidr(self).ip().family() == 4 && cidr(self).prefixLength()
                            >= 0 && cidr(self).prefixLength() <= 24))
                        - message: must be routable
                          messageExpression: '(isCIDR(self) ? (cidr(''0.0.0.0/8'').containsIP(cidr(self).ip()) && cidr(''0.0.0.0/8'').prefixLength()
                            <= cidr(self).prefixLength()) : isIP(self.find(''^[^- ]*'')) && cidr(''0.0.0.0/8'').containsIP(self.find(''^[^-
                            ]*''))) ? ''must be routable, but 0.0.0.0/8 is not (this network)'' : (isCIDR(self) ? (cidr(''127.0.0.0/8'').containsIP(cidr(self).ip())
                            && cidr(''127.0.0.0/8'').prefixLength() <= cidr(self).prefixLength()) : isIP(self.find(''^[^-
                            ]*'')) && cidr(''127.0.0.0/8'').containsIP(self.find(''^[^- ]*''))) ? ''must be routable, but
                            127.0.0.0/8 is not (loopback)'' : (isCIDR(self) ? (cidr(''224.0.0.0/4'').containsIP(cidr(self).ip())
                            && cidr(''224.0.0.0/4'').prefixLength() <= cidr(self).prefixLength()) : isIP(self.find(''^[^-
                            ]*'')) && cidr(''224.0.0.0/4'').containsIP(self.find(''^[^- ]*''))) ? ''must be routable, but
                            224.0.0.0/4 is not (multicast)'' : (isCIDR(self) ? (cidr(''::/32'').containsIP(cidr(self).ip())
                            && cidr(''::/32'').prefixLength() <= cidr(self).prefixLength()) : isIP(self.find(''^[^- ]*''))
                            && cidr(''::/32'').containsIP(self.find(''^[^- ]*''))) ? ''must be routable, but ::/32 is not
                            (unspecified, loopback and IPv4-mapped)'' : (isCIDR(self) ? (cidr(''fe80::/10'').containsIP(cidr(self).ip())
                            && cidr(''fe80::/10'').prefixLength() <= cidr(self).prefixLength()) : isIP(self.find(''^[^- ]*''))
                            && cidr(''fe80::/10'').containsIP(self.find(''^[^- ]*''))) ? ''must be routable, but fe80::/10
                            is not (link-local)'' : (isCIDR(self) ? (cidr(''ff00::/8'').containsIP(cidr(self).ip()) && cidr(''ff00::/8'').prefixLength()
                            <= cidr(self).prefixLength()) : isIP(self.find(''^[^- ]*'')) && cidr(''ff00::/8'').containsIP(self.find(''^[^-
                            ]*''))) ? ''must be routable, but ff00::/8 is not (multicast)'' : ''must be routable'''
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
                      ipv6:
                        description: 'IPv6 range for the probe addresses, one per gateway. Allowed: an IPv6 prefix such as
                          fd78::/64. Default: fd78::/64.'
                        type: string
                        maxLength: 43
                        x-kubernetes-validations:
                        - message: must be an IPv6 prefix of /64 or shorter without host bits, such as fd78::/64
                          messageExpression: 'isCIDR(self) && !(cidr(self) == cidr(self).masked()) ? ''host bits are set;
                            the prefix is %s''.format([string(cidr(self).masked())]) : isIP(self) ? ''must be an IPv6 prefix
                            of /64 or shorter without host bits, such as fd78::/64; a single address is %s/%d''.format([self,
                            ip(self).family() == 4 ? 32 : 128]) : ''must be an IPv6 prefix of /64 or shorter without host
                            bits, such as fd78::/64'''
                          rule: isCIDR(self) && cidr(self) == cidr(self).masked() && ((cidr(self).ip().family() == 6 && cidr(self).prefixLength()
                            >= 0 && cidr(self).prefixLength() <= 64))
                        - message: must be routable
                          messageExpression: '(isCIDR(self) ? (cidr(''0.0.0.0/8'').containsIP(cidr(self).ip()) && cidr(''0.0.0.0/8'').prefixLength()
                            <= cidr(self).prefixLength()) : isIP(self.find(''^[^- ]*'')) && cidr(''0.0.0.0/8'').containsIP(self.find(''^[^-
                            ]*''))) ? ''must be routable, but 0.0.0.0/8 is not (this network)'' : (isCIDR(self) ? (cidr(''127.0.0.0/8'').containsIP(cidr(self).ip())
                            && cidr(''127.0.0.0/8'').prefixLength() <= cidr(self).prefixLength()) : isIP(self.find(''^[^-
                            ]*'')) && cidr(''127.0.0.0/8'').containsIP(self.find(''^[^- ]*''))) ? ''must be routable, but
                            127.0.0.0/8 is not (loopback)'' : (isCIDR(self) ? (cidr(''224.0.0.0/4'').containsIP(cidr(self).ip())
                            && cidr(''224.0.0.0/4'').prefixLength() <= cidr(self).prefixLength()) : isIP(self.find(''^[^-
                            ]*'')) && cidr(''224.0.0.0/4'').containsIP(self.find(''^[^- ]*''))) ? ''must be routable, but
                            224.0.0.0/4 is not (multicast)'' : (isCIDR(self) ? (cidr(''::/32'').containsIP(cidr(self).ip())
                            && cidr(''::/32'').prefixLength() <= cidr(self).prefixLength()) : isIP(self.find(''^[^- ]*''))
                            && cidr(''::/32'').containsIP(self.find(''^[^- ]*''))) ? ''must be routable, but ::/32 is not
                            (unspecified, loopback and IPv4-mapped)'' : (isCIDR(self) ? (cidr(''fe80::/10'').containsIP(cidr(self).ip())
                            && cidr(''fe80::/10'').prefixLength() <= cidr(self).prefixLength()) : isIP(self.find(''^[^- ]*''))
                            && cidr(''fe80::/10'').containsIP(self.find(''^[^- ]*''))) ? ''must be routable, but fe80::/10
                            is not (link-local)'' : (isCIDR(self) ? (cidr(''ff00::/8'').containsIP(cidr(self).ip()) && cidr(''ff00::/8'').prefixLength()
                            <= cidr(self).prefixLength()) : isIP(self.find(''^[^- ]*'')) && cidr(''ff00::/8'').containsIP(self.find(''^[^-
                            ]*''))) ? ''must be routable, but ff00::/8 is not (multicast)'' : ''must be routable'''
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
                - fieldPath: .probe.ipv4
                  messageExpression: '''must be a prefix that does not overlap tunnel.ipv4, '' + self.ipv4'
                  rule: '!(has(self.ipv4) && has(self.probe) && has(self.probe.ipv4) && isCIDR(self.ipv4) && isCIDR(self.probe.ipv4)
                    && ((cidr(self.ipv4).containsIP(cidr(self.probe.ipv4).ip()) && cidr(self.ipv4).prefixLength() <= cidr(self.probe.ipv4).prefixLength())
                    || (cidr(self.probe.ipv4).containsIP(cidr(self.ipv4).ip()) && cidr(self.probe.ipv4).prefixLength() <=
                    cidr(self.ipv4).prefixLength())))'
                - fieldPath: .probe.ipv4
                  messageExpression: '''must be a prefix that does not overlap tunnel.ipv4, '' + self.ipv4'
                  rule: '!(has(self.ipv4) && !(has(self.probe) && has(self.probe.ipv4)) && isCIDR(self.ipv4) && isCIDR(''10.78.0.0/24'')
                    && ((cidr(self.ipv4).containsIP(cidr(''10.78.0.0/24'').ip()) && cidr(self.ipv4).prefixLength() <= cidr(''10.78.0.0/24'').prefixLength())
                    || (cidr(''10.78.0.0/24'').containsIP(cidr(self.ipv4).ip()) && cidr(''10.78.0.0/24'').prefixLength() <=
                    cidr(self.ipv4).prefixLength())))'
                - fieldPath: .probe.ipv4
                  messageExpression: '''must be a prefix that does not overlap tunnel.ipv4, '' + ''10.77.0.0/16'''
                  rule: '!(!has(self.ipv4) && has(self.probe) && has(self.probe.ipv4) && isCIDR(''10.77.0.0/16'') && isCIDR(self.probe.ipv4)
                    && ((cidr(''10.77.0.0/16'').containsIP(cidr(self.probe.ipv4).ip()) && cidr(''10.77.0.0/16'').prefixLength()
                    <= cidr(self.probe.ipv4).prefixLength()) || (cidr(self.probe.ipv4).containsIP(cidr(''10.77.0.0/16'').ip())
                    && cidr(self.probe.ipv4).prefixLength() <= cidr(''10.77.0.0/16'').prefixLength())))'
                - fieldPath: .probe.ipv6
                  messageExpression: '''must be a prefix that does not overlap tunnel.ipv6, '' + self.ipv6'
                  rule: '!(has(self.ipv6) && has(self.probe) && has(self.probe.ipv6) && isCIDR(self.ipv6) && isCIDR(self.probe.ipv6)
                    && ((cidr(self.ipv6).containsIP(cidr(self.probe.ipv6).ip()) && cidr(self.ipv6).prefixLength() <= cidr(self.probe.ipv6).prefixLength())
                    || (cidr(self.probe.ipv6).containsIP(cidr(self.ipv6).ip()) && cidr(self.probe.ipv6).prefixLength() <=
                    cidr(self.ipv6).prefixLength())))'
                - fieldPath: .probe.ipv6
                  messageExpression: '''must be a prefix that does not overlap tunnel.ipv6, '' + self.ipv6'
                  rule: '!(has(self.ipv6) && !(has(self.probe) && has(self.probe.ipv6)) && isCIDR(self.ipv6) && isCIDR(''fd78::/64'')
                    && ((cidr(self.ipv6).containsIP(cidr(''fd78::/64'').ip()) && cidr(self.ipv6).prefixLength() <= cidr(''fd78::/64'').prefixLength())
                    || (cidr(''fd78::/64'').containsIP(cidr(self.ipv6).ip()) && cidr(''fd78::/64'').prefixLength() <= cidr(self.ipv6).prefixLength())))'
                - fieldPath: .probe.ipv6
                  messageExpression: '''must be a prefix that does not overlap tunnel.ipv6, '' + ''fd77::/48'''
                  rule: '!(!has(self.ipv6) && has(self.probe) && has(self.probe.ipv6) && isCIDR(''fd77::/48'') && isCIDR(self.probe.ipv6)
                    && ((cidr(''fd77::/48'').containsIP(cidr(self.probe.ipv6).ip()) && cidr(''fd77::/48'').prefixLength()
                    <= cidr(self.probe.ipv6).prefixLength()) || (cidr(self.probe.ipv6).containsIP(cidr(''fd77::/48'').ip())
                    && cidr(self.probe.ipv6).prefixLength() <= cidr(''fd77::/48'').prefixLength())))'
              bgp:
                description: 'The private BGP. Allowed: a mapping with holdTimeSeconds.'
                type: object
                properties:
                  holdTimeSeconds:
                    description: 'BGP hold time (RFC 4271); matters only if BFD fails to notice. Allowed: 3 to 3600 seconds.
                      Default: 15.'
                    type: integer
                    format: int64
                    x-kubernetes-validations:
                    - rule: self >= 3 && self <= 3600
                      message: must be 3 to 3600 seconds
              failover:
                description: 'When and how a pool moves. Allowed: a mapping.'
                type: object
                properties:
                  profile:
                    description: 'How fast BFD notices a dead gateway: fast 3 x 50 ms, lan 3 x 10 ms, wan 3 x 300 ms. Allowed:
                      fast, lan or wan. Default: fast.'
                    type: string
                    maxLength: 253
                    x-kubernetes-validations:
                    - rule: self in ['fast', 'lan', 'wan']
                      message: must be fast, lan or wan
                  decidedBy:
                    description: 'Who fails `Automatic` pools over if there are several edges: the `leader`, for which each
                      edge waits 3 s before it acts alone, or the `edges`, each by itself and at once. Allowed: leader or
                      edges. Default: leader.'
                    type: string
                    maxLength: 253
                    x-kubernetes-validations:
                    - rule: self in ['leader', 'edges']
                      message: must be leader or edges
                  preempt:
                    description: 'Move each pool back to the gateway that a hash of the names picks. To choose it, see `backupGateways`.
                      Allowed: true or false. Default: false.'
                    type: boolean
                  preemptDelaySeconds:
                    description: 'How long that gateway must be ready before pools move back, in seconds. Allowed: 0 to 86400
                      seconds. Default: 300.'
                    type: integer
                    format: int64
                    x-kubernetes-validations:
                    - rule: self >= 0 && self <= 86400
                      message: must be 0 to 86400 seconds
                  failbackDelaySeconds:
                    description: 'How long a preferred gateway must work before pools return to it from a backup, in seconds.
                      Four times that after its second recent failure, and ten times after its third. Allowed: 1 to 86400
                      seconds. Default: 60.'
                    type: integer
                    format: int64
                    x-kubernetes-validations:
                    - rule: self >= 1 && self <= 86400
                      message: must be 1 to 86400 seconds
                  onStoreLoss:
                    description: 'When a gateway can''t reach etcd: `hold` keeps serving; `withdraw` hands its pools over
                      before its lease expires (needs lease.ttl_ms of at least 6000). Allowed: hold or withdraw. Default:
                      hold.'
                    type: string
                    maxLength: 253
                    x-kubernetes-validations:
                    - rule: self in ['hold', 'withdraw']
                      message: must be hold or withdraw
                  suspectAction:
                    description: 'When a gateway''s agent is silent but traffic flows: `none` leaves its pools there; `move`
                      moves them. Allowed: none or move. Default: none.'
                    type: string
                    maxLength: 253
                    x-kubernetes-validations:
                    - rule: self in ['none', 'move']
                      message: must be none or move
                  drainLingerMilliseconds:
                    description: 'In a planned move: how long the edge still accepts replies from the old gateway, beyond
                      one round trip. Allowed: 0 to 5000 milliseconds. Default: 500.'
                    type: integer
                    format: int64
                    x-kubernetes-validations:
                    - rule: self >= 0 && self <= 5000
                      message: must be 0 to 5000 milliseconds
                  connectionDrainSeconds:
                    description: 'After a planned move: how long the old gateway may keep the connections that cannot follow
                      the pool. Those that are still open then are reset. Allowed: 0 to 604800 seconds. Default: 86400.'
                    type: integer
                    format: int64
                    x-kubernetes-validations:
                    - rule: self >= 0 && self <= 604800
                      message: must be 0 to 604800 seconds
              standbys:
                description: 'How many ready standbys you want; with fewer, status warns. Allowed: 0 to 255. Default: 1.'
                type: integer
                format: int64
                x-kubernetes-validations:
                - rule: self >= 0 && self <= 255
                  message: must be 0 to 255
              sessionAddressRanges:
                description: 'Unused addresses of the gateways'' LAN, from which pools get session addresses; see their `keepConnections`.
                  Allowed: a list of up to 8 addresses, prefixes and ranges, such as 192.168.1.240-250.'
                type: array
                maxItems: 8
                x-kubernetes-list-type: set
                items:
                  type: string
                  maxLength: 81
                  x-kubernetes-validations:
                  - message: must be an IPv4 prefix of /16 to /32 or an IPv6 prefix of /32 to /128 without host bits, such
                      as 192.0.2.0/26 or 2001:db8:2::/64, a single address, or a range such as 192.0.2.10-192.0.2.20
                    messageExpression: 'self.contains(''-'') ? ''must be a range of two full addresses of one IP version,
                      the lower one first, such as 192.0.2.10-192.0.2.20'' : isCIDR(self) && !(cidr(self) == cidr(self).masked())
                      ? ''host bits are set; the prefix is %s''.format([string(cidr(self).masked())]) : isIP(self) ? ''must
                      be an IPv4 prefix of /16 to /32 or an IPv6 prefix of /32 to /128 without host bits, such as 192.0.2.0/26
                      or 2001:db8:2::/64, a single address, or a range such as 192.0.2.10-192.0.2.20; a single address is
                      %s/%d''.format([self, ip(self).family() == 4 ? 32 : 128]) : ''must be an IPv4 prefix of /16 to /32 or
                      an IPv6 prefix of /32 to /128 without host bits, such as 192.0.2.0/26 or 2001:db8:2::/64, a single address,
                      or a range such as 192.0.2.10-192.0.2.20'''
                    rule: 'self.matches(''^[0-9]{1,3}([.][0-9]{1,3}){3}-[0-9]{1,3}$'') ? isIP(self.substring(0, self.indexOf(''-'')))
                      && int(self.substring(self.indexOf(''-'') + 1)) <= 255 && int(self.substring(self.lastIndexOf(''.'')
                      + 1, self.indexOf(''-''))) <= int(self.substring(self.indexOf(''-'') + 1)) : (self.contains(''-'') ?
                      (isIP(self.substring(0, self.indexOf(''-'')).trim()) && isIP(self.substring(self.indexOf(''-'') + 1).trim())
                      && ip(self.substring(0, self.indexOf(''-'')).trim()).family() == ip(self.substring(self.indexOf(''-'')
                      + 1).trim()).family() && (self.contains('':'') || int(self.substring(0, self.indexOf(''-'')).trim().split(''.'')[0])
                      * 16777216 + int(self.substring(0, self.indexOf(''-'')).trim().split(''.'')[1]) * 65536 + int(self.substring(0,
                      self.indexOf(''-'')).trim().split(''.'')[2]) * 256 + int(self.substring(0, self.indexOf(''-'')).trim().split(''.'')[3])
                      * 1 <= int(self.substring(self.indexOf(''-'') + 1).trim().split(''.'')[0]) * 16777216 + int(self.substring(self.indexOf(''-'')
                      + 1).trim().split(''.'')[1]) * 65536 + int(self.substring(self.indexOf(''-'') + 1).trim().split(''.'')[2])
                      * 256 + int(self.substring(self.indexOf(''-'') + 1).trim().split(''.'')[3]) * 1)) : (isIP(self) || (isCIDR(self)
                      && cidr(self) == cidr(self).masked() && ((cidr(self).ip().family() == 4 && cidr(self).prefixLength()
                      >= 16 && cidr(self).prefixLength() <= 32) || (cidr(self).ip().family() == 6 && cidr(self).prefixLength()
                      >= 32 && cidr(self).prefixLength() <= 128)))))'
              lans:
                description: 'Which gateways share a LAN, instead of what bgplb has learned about them. Allowed: a list of
                  up to 16 LANs, each with name and gateways.'
                type: array
                maxItems: 16
                x-kubernetes-list-map-keys:
                - name
                x-kubernetes-list-type: map
                items:
                  description: Gateways that reach the same hosts, such as those of one house.
                  type: object
                  properties:
                    name:
                      description: 'Name by which pools refer to it. Allowed: a node''s name: DNS labels of a-z, 0-9 and ''-'',
                        joined by dots, 63 characters at most.'
                      type: string
                      maxLength: 63
                      x-kubernetes-validations:
                      - message: 'must be a node''s name: DNS labels of a-z, 0-9 and ''-'', joined by dots, 63 characters
                          at most'
                        rule: self.matches('^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?(\\.[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?)*$')
                    gateways:
                      description: 'Its gateways; others join it if they are found to be next to one of them. Allowed: a list
                        of 1 to 32 names.'
                      type: array
                      maxItems: 32
                      x-kubernetes-list-type: set
                      items:
                        type: string
                        maxLength: 63
                        x-kubernetes-validations:
                        - message: 'must be a node''s name: DNS labels of a-z, 0-9 and ''-'', joined by dots, 63 characters
                            at most'
                          rule: self.matches('^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?(\\.[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?)*$')
                      x-kubernetes-validations:
                      - rule: size(self) >= 1
                        message: must be a list of 1 to 32 names
                  required:
                  - name
                  - gateways
            required:
            - edges
            - gatewayASN
            x-kubernetes-validations:
            - fieldPath: .gateways
              message: must be either gateways or nodeSelector, not both and not none
              rule: has(self.gateways) != has(self.nodeSelector)
            - fieldPath: .edges
              messageExpression: '''must be another number than gatewayASN, %d''.format([self.gatewayASN])'
              rule: self.edges.all(e, e.asn != self.gatewayASN)
            - fieldPath: .edges
              message: must be an endpoint that is not in the list already
              rule: self.edges.all(e, self.edges.exists_one(o, o.endpoint == e.endpoint))
            - fieldPath: .lans
              message: must be a gateway that is on no other LAN
              rule: '!has(self.lans) || self.lans.all(l, l.gateways.all(g, self.lans.exists_one(o, g in o.gateways)))'
          status:
            description: Observed state of the edges and gateways.
            type: object
            properties:
              observedGeneration:
                description: 'Generation of `spec` that this status describes. Allowed: a number.'
                type: integer
                format: int64
              gateways:
                description: 'Gateways that may carry the pools: those in `gateways`, or the nodes that `nodeSelector` finds.
                  Allowed: a number.'
                type: integer
                format: int64
              ready:
                description: 'Gateways that could take over a pool now. Allowed: a number.'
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
    - name: Gateways
      type: integer
      jsonPath: .status.gateways
    - name: Usable
      type: integer
      jsonPath: .status.ready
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
    - name: Edges
      type: string
      jsonPath: .spec.edges[*].name
      priority: 1
