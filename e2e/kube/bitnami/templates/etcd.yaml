{{- $name := printf "%s-etcd" .Release.Name }}
{{- $domain := printf "%s-headless.%s.svc.cluster.local" $name .Release.Namespace }}
{{- $labels := dict "app.kubernetes.io/name" "etcd" "app.kubernetes.io/instance" .Release.Name "app.kubernetes.io/component" "etcd" | toJson }}
{{- $annotations := toJson .Values.commonAnnotations }}
{{- $peers := list }}
{{- $endpoints := list }}
{{- range until 3 }}
{{- $peers = append $peers (printf "%s-%d=http://%s-%d.%s:2380" $name . $name . $domain) }}
{{- $endpoints = append $endpoints (printf "http://%s-%d.%s:2379" $name . $domain) }}
{{- end }}
{{- $podSecurity := "{runAsNonRoot: true, runAsUser: 1001, fsGroup: 1001, seccompProfile: {type: RuntimeDefault}}" }}
{{- $security := "{allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}" }}
{{- $key := dig "data" "jwt-token.pem" "" (lookup "v1" "Secret" .Release.Namespace (printf "%s-jwt-token" $name)) }}
apiVersion: v1
kind: Secret
metadata: {name: {{ $name }}, annotations: {{ $annotations }}}
data: {etcd-root-password: {{ b64enc .Values.password }}}
---
apiVersion: v1
kind: Secret
metadata: {name: {{ $name }}-jwt-token, annotations: {{ $annotations }}}
data: {jwt-token.pem: {{ if $key }}{{ $key }}{{ else }}{{ genPrivateKey "rsa" | b64enc }}{{ end }}}
{{- range $suffix, $headless := dict "" false "-headless" true }}
---
apiVersion: v1
kind: Service
metadata: {name: {{ $name }}{{ $suffix }}, annotations: {{ $annotations }}}
spec:
  {{- if $headless }}
  clusterIP: None
  publishNotReadyAddresses: true
  {{- end }}
  selector: {{ $labels }}
  ports:
  - {name: client, port: 2379, targetPort: client}
  - {name: peer, port: 2380, targetPort: peer}
{{- end }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: {{ $name }}, annotations: {{ $annotations }}}
spec:
  serviceName: {{ $name }}-headless
  replicas: 3
  podManagementPolicy: Parallel
  selector: {matchLabels: {{ $labels }}}
  template:
    metadata: {labels: {{ $labels }}}
    spec:
      terminationGracePeriodSeconds: 5
      enableServiceLinks: false
      securityContext: {{ $podSecurity }}
      containers:
      - name: etcd
        image: {{ .Values.image }}
        command: [sh, -c, {{ .Files.Get "scripts/start.sh" | toJson }}]
        env:
        - {name: ETCD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
        - {name: ETCDCTL_USER, value: root}
        - {name: ETCDCTL_PASSWORD, valueFrom: {secretKeyRef: {name: {{ $name }}, key: etcd-root-password}}}
        - {name: ENDPOINTS, value: {{ join "," $endpoints | quote }}}
        - {name: ETCD_INITIAL_CLUSTER, value: {{ join "," $peers | quote }}}
        - {name: ETCD_LISTEN_PEER_URLS, value: "http://0.0.0.0:2380"}
        - {name: ETCD_INITIAL_ADVERTISE_PEER_URLS, value: "http://$(ETCD_NAME).{{ $domain }}:2380"}
        - {name: ETCD_LISTEN_CLIENT_URLS, value: "http://0.0.0.0:2379"}
        - name: ETCD_ADVERTISE_CLIENT_URLS
          value: "http://$(ETCD_NAME).{{ $domain }}:2379,http://{{ $name }}.{{ .Release.Namespace }}.svc.cluster.local:2379"
        - {name: ETCD_AUTH_TOKEN, value: "jwt,priv-key=/token/jwt-token.pem,sign-method=RS256,ttl=10m"}
        ports: [{name: client, containerPort: 2379}, {name: peer, containerPort: 2380}]
        readinessProbe: {httpGet: {path: /readyz, port: client}, periodSeconds: 2, timeoutSeconds: 5}
        resources: {requests: {cpu: 20m, memory: 64Mi}}
        securityContext: {{ $security }}
        volumeMounts: [{name: data, mountPath: /data}, {name: token, mountPath: /token}]
      volumes: [{name: token, secret: {secretName: {{ $name }}-jwt-token}}]
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
{{- if .Values.preUpgradeJob.enabled }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-pre-upgrade
  annotations: {helm.sh/hook: pre-upgrade, helm.sh/hook-delete-policy: before-hook-creation}
spec:
  template:
    spec:
      restartPolicy: Never
      securityContext: {{ $podSecurity }}
      containers:
      - name: hook
        image: {{ .Values.image }}
        command: [sh, -c, {{ .Files.Get "scripts/hook.sh" | toJson }}]
        env:
        - {name: ETCDCTL_USER, value: root}
        - {name: ETCDCTL_PASSWORD, valueFrom: {secretKeyRef: {name: {{ $name }}, key: etcd-root-password}}}
        - {name: ENDPOINTS, value: {{ join "," $endpoints | quote }}}
        securityContext: {{ $security }}
{{- end }}
