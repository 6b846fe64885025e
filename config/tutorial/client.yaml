# A pod for docs/tutorial.md, in which you can run etcdctl. It logs every change below /shop/.
apiVersion: v1
kind: Pod
metadata:
  name: client
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - name: etcdctl
    image: localhost/quorate-server:dev
    command: [etcdctl, watch, --prefix, /shop/]
    env:
    - {name: ETCDCTL_ENDPOINTS, value: "https://db:2379"}
    - {name: ETCDCTL_CACERT, value: /tls/ca.crt}
    - {name: ETCDCTL_CERT, value: /tls/tls.crt}
    - {name: ETCDCTL_KEY, value: /tls/tls.key}
    volumeMounts:
    - {name: tls, mountPath: /tls, readOnly: true}
  volumes:
  - name: tls
    secret: {secretName: db-client}
