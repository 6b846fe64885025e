apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  annotations:
    quorate.dev/cluster-uid: 5a4c1f4e-0b52-4f0e-9a0e-6f2d6a0f7e11
    quorate.dev/volume: '{"origin":{"kind":"joiner"},"started":false,"wrote":false}'
  labels:
    app.kubernetes.io/managed-by: quorate
    app.kubernetes.io/name: etcd
    quorate.dev/cluster: db
    quorate.dev/member: db-6ncmz-bbbbb
  name: db-6ncmz-bbbbb
  namespace: etcd
spec:
  accessModes:
  - ReadWriteOnce
  resources:
    requests:
      storage: 16Gi
---
apiVersion: v1
kind: Pod
metadata:
  annotations:
    cluster-autoscaler.kubernetes.io/safe-to-evict: 'true'
    kubectl.kubernetes.io/default-container: etcd
    quorate.dev/evictable: 'true'
    quorate.dev/initial-cluster: db-6ncmz-bbbbb=https://db-6ncmz-bbbbb.db-6ncmz-peers.etcd.svc.cluster.local:2380
    quorate.dev/initial-cluster-state: new
    quorate.dev/shape: 57612934ddacb6e7
    quorate.dev/template: 5b28c81495ea42c6
  labels:
    app.kubernetes.io/instance: db
    app.kubernetes.io/managed-by: quorate
    app.kubernetes.io/name: etcd
    quorate.dev/cluster: db
    quorate.dev/member: db-6ncmz-bbbbb
    quorate.dev/role: member
  name: db-6ncmz-bbbbb
  namespace: etcd
  ownerReferences:
  - apiVersion: quorate.dev/v1alpha1
    blockOwnerDeletion: false
    controller: true
    kind: EtcdCluster
    name: db
    uid: 5a4c1f4e-0b52-4f0e-9a0e-6f2d6a0f7e11
spec:
  affinity:
    podAntiAffinity:
      preferredDuringSchedulingIgnoredDuringExecution:
      - podAffinityTerm:
          labelSelector:
            matchLabels:
              quorate.dev/cluster: db
              quorate.dev/role: member
          topologyKey: kubernetes.io/hostname
        weight: 100
  automountServiceAccountToken: false
  containers:
  - args:
    - --name=db-6ncmz-bbbbb
    - --data-dir=/var/lib/etcd/data
    - --listen-client-urls=https://0.0.0.0:2379
    - --advertise-client-urls=https://db-6ncmz-bbbbb.db-6ncmz-peers.etcd.svc.cluster.local:2379
    - --listen-peer-urls=https://0.0.0.0:2380
    - --initial-advertise-peer-urls=https://db-6ncmz-bbbbb.db-6ncmz-peers.etcd.svc.cluster.local:2380
    - --listen-metrics-urls=http://0.0.0.0:2381
    - --initial-cluster-token=5a4c1f4e-0b52-4f0e-9a0e-6f2d6a0f7e11
    - --cert-file=/etc/etcd/tls/server.crt
    - --key-file=/etc/etcd/tls/server.key
    - --trusted-ca-file=/etc/etcd/tls/client-ca.crt
    - --client-cert-auth=true
    - --peer-cert-file=/etc/etcd/tls/peer.crt
    - --peer-key-file=/etc/etcd/tls/peer.key
    - --peer-trusted-ca-file=/etc/etcd/tls/peer-ca.crt
    - --peer-client-cert-auth=true
    - --peer-skip-client-san-verification=true
    - --auto-compaction-mode=periodic
    - --auto-compaction-retention=3600s
    - --election-timeout=1000
    - --feature-gates=CompactHashCheck=true
    - --heartbeat-interval=100
    - --log-level=info
    - --max-request-bytes=1572864
    - --quota-backend-bytes=8589934592
    - --snapshot-count=10000
    - --strict-reconfig-check=false
    env:
    - name: ETCD_INITIAL_CLUSTER
      valueFrom:
        fieldRef:
          fieldPath: metadata.annotations['quorate.dev/initial-cluster']
    - name: ETCD_INITIAL_CLUSTER_STATE
      valueFrom:
        fieldRef:
          fieldPath: metadata.annotations['quorate.dev/initial-cluster-state']
    - name: ETCD_QUOTA_COMPACTION
      value: 'true'
    - name: ETCD_AUTO_DEFRAG
      value: near-quota
    image: localhost/quorate-server:dev
    lifecycle:
      preStop:
        sleep:
          seconds: 3
    livenessProbe:
      failureThreshold: 6
      httpGet:
        path: /livez
        port: 2381
        scheme: HTTP
      periodSeconds: 10
      timeoutSeconds: 10
    name: etcd
    ports:
    - containerPort: 2379
      name: tcp-client
      protocol: TCP
    - containerPort: 2380
      name: tcp-peer
      protocol: TCP
    - containerPort: 2381
      name: http-metrics
      protocol: TCP
    readinessProbe:
      failureThreshold: 2
      httpGet:
        path: /readyz
        port: 2381
        scheme: HTTP
      periodSeconds: 3
      timeoutSeconds: 5
    resources:
      requests:
        cpu: 200m
        memory: 512Mi
    securityContext:
      allowPrivilegeEscalation: false
      capabilities:
        drop:
        - ALL
      readOnlyRootFilesystem: true
    startupProbe:
      failureThreshold: 86400
      httpGet:
        path: /livez
        port: 2381
        scheme: HTTP
      periodSeconds: 1
      timeoutSeconds: 5
    terminationMessagePolicy: FallbackToLogsOnError
    volumeMounts:
    - mountPath: /var/lib/etcd
      name: data
    - mountPath: /etc/etcd/tls
      name: tls
      readOnly: true
  enableServiceLinks: false
  hostname: db-6ncmz-bbbbb
  restartPolicy: Always
  securityContext:
    fsGroup: 65532
    fsGroupChangePolicy: OnRootMismatch
    runAsGroup: 65532
    runAsNonRoot: true
    runAsUser: 65532
    seccompProfile:
      type: RuntimeDefault
  subdomain: db-6ncmz-peers
  terminationGracePeriodSeconds: 30
  tolerations:
  - effect: NoExecute
    key: node.kubernetes.io/not-ready
    operator: Exists
  - effect: NoExecute
    key: node.kubernetes.io/unreachable
    operator: Exists
  topologySpreadConstraints:
  - labelSelector:
      matchLabels:
        quorate.dev/cluster: db
        quorate.dev/role: member
    maxSkew: 1
    topologyKey: topology.kubernetes.io/zone
    whenUnsatisfiable: ScheduleAnyway
  volumes:
  - name: data
    persistentVolumeClaim:
      claimName: db-6ncmz-bbbbb
  - name: tls
    secret:
      defaultMode: 288
      secretName: db-6ncmz-bbbbb-tls
---
apiVersion: v1
kind: Service
metadata:
  labels:
    app.kubernetes.io/instance: db
    app.kubernetes.io/managed-by: quorate
    app.kubernetes.io/name: etcd
    quorate.dev/cluster: db
  name: db-6ncmz-peers
  namespace: etcd
  ownerReferences:
  - apiVersion: quorate.dev/v1alpha1
    blockOwnerDeletion: false
    controller: true
    kind: EtcdCluster
    name: db
    uid: 5a4c1f4e-0b52-4f0e-9a0e-6f2d6a0f7e11
spec:
  clusterIP: None
  ipFamilyPolicy: PreferDualStack
  ports:
  - appProtocol: tcp
    name: tcp-client
    port: 2379
    protocol: TCP
    targetPort: tcp-client
  - appProtocol: tcp
    name: tcp-peer
    port: 2380
    protocol: TCP
    targetPort: tcp-peer
  - appProtocol: http
    name: http-metrics
    port: 2381
    protocol: TCP
    targetPort: http-metrics
  publishNotReadyAddresses: true
  selector:
    quorate.dev/cluster: db
    quorate.dev/role: member
---
apiVersion: v1
kind: Service
metadata:
  labels:
    app.kubernetes.io/instance: db
    app.kubernetes.io/managed-by: quorate
    app.kubernetes.io/name: etcd
    quorate.dev/cluster: db
  name: db
  namespace: etcd
  ownerReferences:
  - apiVersion: quorate.dev/v1alpha1
    blockOwnerDeletion: false
    controller: true
    kind: EtcdCluster
    name: db
    uid: 5a4c1f4e-0b52-4f0e-9a0e-6f2d6a0f7e11
spec:
  ipFamilyPolicy: PreferDualStack
  ports:
  - appProtocol: tcp
    name: tcp-client
    port: 2379
    protocol: TCP
    targetPort: tcp-client
  selector:
    quorate.dev/cluster: db
    quorate.dev/role: member
  type: ClusterIP
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  labels:
    app.kubernetes.io/instance: db
    app.kubernetes.io/managed-by: quorate
    app.kubernetes.io/name: etcd
    quorate.dev/cluster: db
  name: db-6ncmz
  namespace: etcd
  ownerReferences:
  - apiVersion: quorate.dev/v1alpha1
    blockOwnerDeletion: false
    controller: true
    kind: EtcdCluster
    name: db
    uid: 5a4c1f4e-0b52-4f0e-9a0e-6f2d6a0f7e11
spec:
  minAvailable: 2
  selector:
    matchLabels:
      quorate.dev/cluster: db
      quorate.dev/role: member
  unhealthyPodEvictionPolicy: AlwaysAllow
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  labels:
    app.kubernetes.io/instance: db
    app.kubernetes.io/managed-by: quorate
    app.kubernetes.io/name: etcd
    quorate.dev/cluster: db
  name: db-6ncmz
  namespace: etcd
  ownerReferences:
  - apiVersion: quorate.dev/v1alpha1
    blockOwnerDeletion: false
    controller: true
    kind: EtcdCluster
    name: db
    uid: 5a4c1f4e-0b52-4f0e-9a0e-6f2d6a0f7e11
spec:
  ingress:
  - from:
    - podSelector: {}
    - namespaceSelector:
        matchLabels:
          kubernetes.io/metadata.name: quorate-system
    ports:
    - port: 2379
      protocol: TCP
  - from:
    - podSelector:
        matchLabels:
          quorate.dev/cluster: db
          quorate.dev/role: member
    - namespaceSelector:
        matchLabels:
          kubernetes.io/metadata.name: quorate-system
    ports:
    - port: 2380
      protocol: TCP
  - ports:
    - port: 2381
      protocol: TCP
  podSelector:
    matchLabels:
      quorate.dev/cluster: db
      quorate.dev/role: member
  policyTypes:
  - Ingress
---
apiVersion: v1
kind: Pod
metadata:
  annotations:
    kubectl.kubernetes.io/default-container: work
    quorate.dev/settings: e47c1a5d21727067
  labels:
    app.kubernetes.io/instance: db
    app.kubernetes.io/managed-by: quorate
    app.kubernetes.io/name: etcd
    quorate.dev/cluster: db
    quorate.dev/job-of: db
    quorate.dev/member: db-6ncmz-bbbbb
    quorate.dev/role: volume-work
  name: db-6ncmz-bbbbb-inspect
  namespace: etcd
  ownerReferences:
  - apiVersion: quorate.dev/v1alpha1
    blockOwnerDeletion: false
    controller: true
    kind: EtcdCluster
    name: db
    uid: 5a4c1f4e-0b52-4f0e-9a0e-6f2d6a0f7e11
spec:
  activeDeadlineSeconds: 21600
  automountServiceAccountToken: false
  containers:
  - args:
    - volume
    - inspect
    image: localhost/quorate:dev
    name: work
    resources:
      requests:
        cpu: 200m
        memory: 512Mi
    securityContext:
      allowPrivilegeEscalation: false
      capabilities:
        drop:
        - ALL
      readOnlyRootFilesystem: true
    terminationMessagePolicy: FallbackToLogsOnError
    volumeMounts:
    - mountPath: /var/lib/etcd
      name: data
    - mountPath: /run/quorate/secrets/s3
      name: secret-0
      readOnly: true
  enableServiceLinks: false
  restartPolicy: Never
  securityContext:
    fsGroup: 65532
    fsGroupChangePolicy: OnRootMismatch
    runAsGroup: 65532
    runAsNonRoot: true
    runAsUser: 65532
    seccompProfile:
      type: RuntimeDefault
  serviceAccountName: quorate-backup
  terminationGracePeriodSeconds: 5
  volumes:
  - name: data
    persistentVolumeClaim:
      claimName: db-6ncmz-bbbbb
  - name: secret-0
    secret:
      defaultMode: 288
      optional: true
      secretName: s3
