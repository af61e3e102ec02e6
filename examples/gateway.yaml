# Passes the hospitals' TLS connections through to the receiver. It needs Gateway API 1.5 or newer.
# Set the class and the host name, and run `kubectl apply -f`.
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: hospitals, namespace: datavector}
spec:
  gatewayClassName: your-class
  listeners: [{name: tls, protocol: TLS, port: 8443, tls: {mode: Passthrough}}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: TLSRoute
metadata: {name: hospitals, namespace: datavector}
spec:
  parentRefs: [{name: hospitals}]
  hostnames: [merge.example.org]
  rules: [{backendRefs: [{name: aggregator-receiver, port: 8443}]}]
