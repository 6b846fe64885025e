# Takes over the etcd of a kubeadm control plane, from another Kubernetes cluster. docs/runbooks/control-plane.md shows the steps.
apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: plane
spec:
  replicas: 3
  options:
    autoCompactionMode: "off"   # kube-apiserver compacts
  extraArgs:
    watch-progress-notify-interval: 5s
  service:
    client:
      type: LoadBalancer
  clients:
  - name: kubeadm
    certificateValidity: 26280h
    secret:
      name: plane-kubeadm
      format: KubeAPIServer
      copied: true
  bootstrap:
    adopt:
      endpoints:
      - https://10.0.0.11:2379
      clientTLSSecretRef:
        name: plane-old-client
      caSecretRef:
        name: plane-old-ca
      rotateCAs: [Peer]   # kubeadm has one CA for clients and peers
      goal: Join
