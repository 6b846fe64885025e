{{- $watched := include "quorate.watchNamespaces" . | fromJsonArray -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "quorate.name" . }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "quorate.labels" . | nindent 4 }}
spec:
  replicas: {{ kindIs "invalid" .Values.replicas | ternary (.Values.leaderElection | ternary 2 1) .Values.replicas }}
  {{- if not .Values.leaderElection }}
  # Nothing else keeps two operators from working at once.
  strategy: { type: Recreate }
  {{- end }}
  selector:
    matchLabels: {{- include "quorate.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "quorate.labels" . | nindent 8 }}
        {{- with .Values.podLabels }}{{ toYaml . | nindent 8 }}{{ end }}
      {{- with .Values.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      serviceAccountName: {{ include "quorate.serviceAccount" . }}
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ . | quote }}
      {{- end }}
      terminationGracePeriodSeconds: 30
      securityContext: {{- toYaml .Values.podSecurityContext | nindent 8 }}
      containers:
      - name: operator
        image: "{{ .Values.image.repository }}:{{ default .Chart.AppVersion .Values.image.tag }}"
        imagePullPolicy: {{ .Values.image.pullPolicy }}
        args: [operator]
        env:
        - name: QUORATE_IMAGE
          value: "{{ .Values.image.repository }}:{{ default .Chart.AppVersion .Values.image.tag }}"
        - name: QUORATE_SERVER_IMAGE
          value: "{{ .Values.serverImage.repository }}:{{ default .Chart.AppVersion .Values.serverImage.tag }}"
        - name: QUORATE_ETCD_REPOSITORY
          value: {{ .Values.etcdRepository | quote }}
        - name: QUORATE_CLUSTER_DOMAIN
          value: {{ .Values.clusterDomain | default "" | quote }}
        - name: QUORATE_RESYNC_SECONDS
          value: {{ .Values.resyncSeconds | quote }}
        - name: QUORATE_MAX_CONCURRENT_BACKUPS
          value: {{ .Values.maxConcurrentBackups | int | quote }}
        - name: QUORATE_UPDATE_SOAK_SECONDS
          value: {{ .Values.updateSoakSeconds | int | quote }}
        - name: QUORATE_LEADER_ELECT
          value: {{ .Values.leaderElection | quote }}
        - name: QUORATE_LEASE_NAME
          value: {{ include "quorate.name" . }}
        {{- with $watched }}
        - name: QUORATE_NAMESPACES
          value: {{ join "," . | quote }}
        {{- end }}
        {{- if (.Values.statusPage).enabled }}
        - name: QUORATE_STATUS_PAGE_PORT
          value: {{ .Values.statusPage.port | default 8082 | quote }}
        {{- end }}
        {{- with .Values.clientNamespaces }}
        - name: QUORATE_CLIENT_NAMESPACES
          value: {{ join "," . | quote }}
        {{- end }}
        {{- $proxy := .Values.proxy | default dict }}
        {{- if or $proxy.httpProxy $proxy.httpsProxy }}
        {{- if contains "@" (cat $proxy.httpProxy $proxy.httpsProxy) }}
        {{- fail "proxy: job pods do not inherit credentials: remove them, and set HTTPS_PROXY from a Secret in podTemplate.spec.env of each EtcdBackup" }}
        {{- end }}
        - name: HTTP_PROXY
          value: {{ $proxy.httpProxy | default "" | quote }}
        - name: HTTPS_PROXY
          value: {{ $proxy.httpsProxy | default "" | quote }}
        - name: NO_PROXY
          value: {{ list $proxy.noProxy "$(KUBERNETES_SERVICE_HOST)" ".svc" (printf ".svc.%s" (.Values.clusterDomain | default "cluster.local")) | compact | join "," | quote }}
        {{- end }}
        - name: QUORATE_OPERATOR_NAMESPACE
          valueFrom: { fieldRef: { fieldPath: metadata.namespace } }
        - name: POD_NAME
          valueFrom: { fieldRef: { fieldPath: metadata.name } }
        - name: RUST_LOG
          value: {{ .Values.logLevel | quote }}
        ports:
        - { name: metrics, containerPort: 8080 }
        startupProbe:
          httpGet: { path: /healthz, port: metrics }
          periodSeconds: 1
          failureThreshold: 60
        livenessProbe:
          httpGet: { path: /healthz, port: metrics }
          periodSeconds: 10
          timeoutSeconds: 5
          failureThreshold: 3
          # What hangs does not hear that it should end.
          terminationGracePeriodSeconds: 5
        readinessProbe:
          httpGet: { path: /readyz, port: metrics }
          periodSeconds: 3
        resources: {{- toYaml .Values.resources | nindent 10 }}
        terminationMessagePolicy: FallbackToLogsOnError
        securityContext:
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          capabilities: { drop: [ALL] }
        volumeMounts:
        - { name: tmp, mountPath: /tmp }
      volumes:
      - name: tmp
        emptyDir: {}
      {{- with .Values.nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- $affinity := .Values.affinity | default dict }}
      affinity:
        {{- with $affinity }}{{ toYaml . | nindent 8 }}{{ end }}
        {{- if not (hasKey $affinity "podAntiAffinity") }}
        # A standby takes over when the node of the leader fails. On a single node, both pods run there.
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
          - weight: 100
            podAffinityTerm:
              topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{- include "quorate.selector" . | nindent 18 }}
        {{- end }}
