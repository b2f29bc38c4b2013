{{- if .Values.orchestrators }}
{{- $values := include "bgplb.values" . | fromYaml }}
# Three orchestrators, orch-1 to orch-3. Each takes its own configuration and etcd credentials from the Secret
# `orchestrators`.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: orch
  namespace: {{ .Release.Namespace }}
  labels: {app.kubernetes.io/part-of: bgplb}
spec:
  replicas: {{ .Values.orchestrators }}
  ordinals: {start: 1}
  serviceName: orch
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app.kubernetes.io/name: bgplb-orchestrator}
  template:
    metadata:
      {{- $labels := dict "app.kubernetes.io/name" "bgplb-orchestrator" "app.kubernetes.io/part-of" "bgplb" }}
      {{- include "bgplb.fields" (list 6 (dict "labels" (merge $labels ($values.podLabels | default dict)) "annotations" $values.podAnnotations)) }}
    spec:
      serviceAccountName: bgplb-orchestrator
      {{- include "bgplb.fields" (list 6 (pick $values "imagePullSecrets" "nodeSelector" "tolerations" "affinity" "priorityClassName")) }}
      terminationGracePeriodSeconds: 10
      securityContext:
        runAsNonRoot: true
        runAsUser: 10077
        runAsGroup: 10077
        fsGroup: 10077
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels: {app.kubernetes.io/name: bgplb-orchestrator}
      containers:
        - name: orchestrator
          image: {{ .Values.image | quote }}
          command: [bgplb, orchestrator, --config, /etc/bgplb/$(NAME).yaml]
          env:
            - name: NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: BGPLB_CONFIG  # for commands run with kubectl exec
              value: /etc/bgplb/$(NAME).yaml
          ports:
            - {name: http, containerPort: 9177}
          readinessProbe:
            httpGet: {path: /readyz, port: http}
          livenessProbe:
            httpGet: {path: /healthz, port: http}
            initialDelaySeconds: 10
            timeoutSeconds: 5
          {{- include "bgplb.fields" (list 10 (pick $values "imagePullPolicy" "resources")) }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: config, mountPath: /etc/bgplb, readOnly: true}
            - {name: state, mountPath: /var/lib/bgplb}
            - {name: run, mountPath: /run/bgplb}
      volumes:
        - name: config
          secret: {secretName: orchestrators, defaultMode: 0440}
        - name: state
          emptyDir: {}
        - name: run
          emptyDir: {medium: Memory}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: orch
  namespace: {{ .Release.Namespace }}
  labels: {app.kubernetes.io/part-of: bgplb}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: bgplb-orchestrator}
{{- if dig "podMonitor" "enabled" false $values }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: orch
  namespace: {{ .Release.Namespace }}
  labels: {{ merge (dict "app.kubernetes.io/part-of" "bgplb") ($values.podMonitor.labels | default dict) | toJson }}
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: bgplb-orchestrator}
  jobLabel: app.kubernetes.io/name  # the alert rules expect job="bgplb-orchestrator"
  podMetricsEndpoints:
    - port: http
      {{- include "bgplb.fields" (list 6 (pick $values.podMonitor "interval")) }}
{{- end }}
{{- end }}
