# error: rotation.caValidity must not be shorter
# local error: spec.tls.peer.rotation.validity: must be at least 1m and no longer than rotation.caValidity
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: invalid
spec:
  tls: {peer: {rotation: {validity: 8760h, caValidity: 100h, caRenewBefore: 10h}}}
