apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  annotations:
    quorate.dev/cluster-uid: 5a4c1f4e-0b52-4f0e-9a0e-6f2d6a0f7e11
    quorate.dev/requested-class: fast
    quorate.dev/volume: '{"origin":{"kind":"joiner"},"started":false,"wrote":false}'
  labels:
    app.kubernetes.io/managed-by: quorate
    app.kubernetes.io/name: etcd
    quorate.dev/cluster: wishes
    quorate.dev/member: wishes-6ncmz-bbbbb
  name: wishes-6ncmz-bbbbb
  namespace: etcd
spec:
  accessModes:
  - ReadWriteOnce
  resources:
    requests:
      storage: 20Gi
  storageClassName: fast
---
apiVersion: v1
kind: Pod
metadata:
  annotations:
    kubectl.kubernetes.io/default-container: etcd
    note: hello
    quorate.dev/initial-cluster: wishes-6ncmz-bbbbb=http://wishes-6ncmz-bbbbb.wishes-6ncmz-peers.etcd.svc.cluster.local:2380
    quorate.dev/initial-cluster-state: new
    quorate.dev/shape: a41ae5eea449bf57
    quorate.dev/template: 2457071454d4bd7d
  labels:
    app.kubernetes.io/instance: wishes
    app.kubernetes.io/managed-by: quorate
    app.kubernetes.io/name: etcd
    quorate.dev/cluster: wishes
    quorate.dev/member: wishes-6ncmz-bbbbb
    quorate.dev/role: member
    team: storage
  name: wishes-6ncmz-bbbbb
  namespace: etcd
  ownerReferences:
  - apiVersion: quorate.dev/v1alpha1
    blockOwnerDeletion: false
    controller: true
    kind: EtcdCluster
    name: wishes
    uid: 5a4c1f4e-0b52-4f0e-9a0e-6f2d6a0f7e11
spec:
  affinity:
    podAntiAffinity:
      preferredDuringSchedulingIgnoredDuringExecution:
      - podAffinityTerm:
          labelSelector:
            matchLabels:
              quorate.dev/cluster: wishes
              quorate.dev/role: member
          topologyKey: kubernetes.io/hostname
        weight: 100
  automountServiceAccountToken: false
  containers:
  - args:
    - --name=wishes-6ncmz-bbbbb
    - --data-dir=/var/lib/etcd/data
    - --listen-client-urls=http://0.0.0.0:2379
    - --advertise-client-urls=http://wishes-6ncmz-bbbbb.wishes-6ncmz-peers.etcd.svc.cluster.local:2379
    - --listen-peer-urls=http://0.0.0.0:2380
    - --initial-advertise-peer-urls=http://wishes-6ncmz-bbbbb.wishes-6ncmz-peers.etcd.svc.cluster.local:2380
    - --listen-metrics-urls=http://0.0.0.0:2381
    - --initial-cluster-token=5a4c1f4e-0b52-4f0e-9a0e-6f2d6a0f7e11
    - --auto-compaction-mode=periodic
    - --auto-compaction-retention=3600s
    - --election-timeout=1000
    - --feature-gates=CompactHashCheck=true
    - --heartbeat-interval=100
    - --log-level=info
    - --max-request-bytes=1572864
    - --pre-vote=true
    - --quota-backend-bytes=8589934592
    - --snapshot-count=10000
    - --strict-reconfig-check=false
    command:
    - etcd
    env:
    - name: ETCD_INITIAL_CLUSTER
      valueFrom:
        fieldRef:
          fieldPath: metadata.annotations['quorate.dev/initial-cluster']
    - name: ETCD_INITIAL_CLUSTER_STATE
      valueFrom:
        fieldRef:
          fieldPath: metadata.annotations['quorate.dev/initial-cluster-state']
    image: registry.k8s.io/etcd:v3.7.3
    imagePullPolicy: IfNotPresent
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
      limits:
        memory: 2Gi
      requests:
        cpu: '1'
        memory: 2Gi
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
  enableServiceLinks: false
  hostname: wishes-6ncmz-bbbbb
  imagePullSecrets:
  - name: registry
  nodeSelector:
    disk: ssd
  priorityClassName: high
  restartPolicy: Always
  securityContext:
    fsGroup: 65532
    fsGroupChangePolicy: OnRootMismatch
    runAsGroup: 65532
    runAsNonRoot: true
    runAsUser: 65532
    seccompProfile:
      type: RuntimeDefault
  subdomain: wishes-6ncmz-peers
  terminationGracePeriodSeconds: 60
  tolerations:
  - effect: NoExecute
    key: node.kubernetes.io/unreachable
    operator: Exists
    tolerationSeconds: 60
  - effect: NoExecute
    key: node.kubernetes.io/not-ready
    operator: Exists
  topologySpreadConstraints:
  - labelSelector:
      matchLabels:
        quorate.dev/cluster: wishes
        quorate.dev/role: member
    maxSkew: 1
    topologyKey: topology.kubernetes.io/zone
    whenUnsatisfiable: ScheduleAnyway
  volumes:
  - name: data
    persistentVolumeClaim:
      claimName: wishes-6ncmz-bbbbb
---
apiVersion: v1
kind: Service
metadata:
  labels:
    app.kubernetes.io/instance: wishes
    app.kubernetes.io/managed-by: quorate
    app.kubernetes.io/name: etcd
    quorate.dev/cluster: wishes
  name: wishes-6ncmz-peers
  namespace: etcd
  ownerReferences:
  - apiVersion: quorate.dev/v1alpha1
    blockOwnerDeletion: false
    controller: true
    kind: EtcdCluster
    name: wishes
    uid: 5a4c1f4e-0b52-4f0e-9a0e-6f2d6a0f7e11
spec:
  clusterIP: None
  ipFamilyPolicy: SingleStack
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
    quorate.dev/cluster: wishes
    quorate.dev/role: member
---
apiVersion: v1
kind: Service
metadata:
  annotations:
    a: b
  labels:
    app.kubernetes.io/instance: wishes
    app.kubernetes.io/managed-by: quorate
    app.kubernetes.io/name: etcd
    quorate.dev/cluster: wishes
  name: wishes
  namespace: etcd
  ownerReferences:
  - apiVersion: quorate.dev/v1alpha1
    blockOwnerDeletion: false
    controller: true
    kind: EtcdCluster
    name: wishes
    uid: 5a4c1f4e-0b52-4f0e-9a0e-6f2d6a0f7e11
spec:
  ipFamilyPolicy: SingleStack
  ports:
  - appProtocol: tcp
    name: tcp-client
    port: 2379
    protocol: TCP
    targetPort: tcp-client
  selector:
    quorate.dev/cluster: wishes
    quorate.dev/role: member
  type: LoadBalancer
---
apiVersion: v1
kind: Pod
metadata:
  annotations:
    kubectl.kubernetes.io/default-container: work
    note: hello
    quorate.dev/settings: a8f3963514be6bf9
  labels:
    app.kubernetes.io/instance: wishes
    app.kubernetes.io/managed-by: quorate
    app.kubernetes.io/name: etcd
    quorate.dev/cluster: wishes
    quorate.dev/job-of: wishes
    quorate.dev/member: wishes-6ncmz-bbbbb
    quorate.dev/role: volume-work
    team: storage
  name: wishes-6ncmz-bbbbb-inspect
  namespace: etcd
  ownerReferences:
  - apiVersion: quorate.dev/v1alpha1
    blockOwnerDeletion: false
    controller: true
    kind: EtcdCluster
    name: wishes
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
      limits:
        memory: 2Gi
      requests:
        cpu: '1'
        memory: 2Gi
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
  imagePullSecrets:
  - name: registry
  nodeSelector:
    disk: ssd
  priorityClassName: high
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
  tolerations:
  - effect: NoExecute
    key: node.kubernetes.io/unreachable
    operator: Exists
    tolerationSeconds: 60
  volumes:
  - name: data
    persistentVolumeClaim:
      claimName: wishes-6ncmz-bbbbb
  - name: secret-0
    secret:
      defaultMode: 288
      optional: true
      secretName: s3
