# Clients log in with passwords, over TLS without client certificates. With `tls: {insecure: true}` they use plain HTTP.
# The root password is generated in the Secret gateway-store-root. The Secret gateway has username, password, ca.crt and endpoints.
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: gateway-store
spec:
  tls:
    client: {clientCertAuth: false}
  auth:
    enabled: true
    # rootPasswordSecretRef: {name: etcd-root, key: password}
  clients:
  - name: gateway
    password: {}                              # or {secretRef: {name: SECRET, key: KEY}}
    permissions: [{prefix: /apisix}]
