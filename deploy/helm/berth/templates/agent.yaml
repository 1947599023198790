{{- define "berth.signer" -}}
agents.berth.internal/{{ .Release.Namespace }}.{{ include "berth.name" . }}
{{- end }}

{{/* `helm upgrade --reuse-values` from a release without agents has no such key. */}}
{{- if (.Values.agent).enabled }}
{{- $self := list . "agent" }}
{{- $agent := .Values.agent }}
{{- if not .Values.registrar }}
{{- fail "agent.enabled: the chart's new defaults are missing; use --reset-then-reuse-values instead of --reuse-values" }}
{{- end }}
{{ include "berth.account" $self }}
rules:
  - apiGroups: [certificates.k8s.io]
    resources: [certificatesigningrequests]
    verbs: [create, get]
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {{- include "berth.metadata" $self | nindent 2 }}
spec:
  selector:
    matchLabels: {{- include "berth.selector" $self | nindent 6 }}
  updateStrategy:
    rollingUpdate: {maxUnavailable: 10%}
  minReadySeconds: 5
  template:
    metadata:
      labels: {{- merge (include "berth.labels" $self | fromYaml) $agent.podLabels | toYaml | nindent 8 }}
      annotations: {{- merge (dict "kubectl.kubernetes.io/default-container" "agent") $agent.podAnnotations | toYaml | nindent 8 }}
    spec:
      serviceAccountName: {{ include "berth.name" . }}-agent
      automountServiceAccountToken: true
      enableServiceLinks: false
      securityContext: {runAsUser: 0, runAsGroup: 0}
      {{- pick $agent "nodeSelector" "tolerations" "priorityClassName" | toYaml | nindent 6 }}
      {{- include "berth.pullSecrets" . | nindent 6 }}
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              - matchExpressions: [{key: berth/agent, operator: NotIn, values: [host]}]
      initContainers:
        - name: certificate
          {{- include "berth.container" (list . $agent) | nindent 10 }}
          command:
            - sh
            - -ec
            - |
              if [ -e /host/etc/berth/agent.toml ]; then
                echo "error: node $NODE has an agent on its host; hint: kubectl label node $NODE berth/agent=host, or purge berth-agent there" >&2
                exit 1
              fi
              # Only the GPUs' indexes outlive a pod. The rest may be of an earlier cluster.
              for file in /var/lib/berth-agent-pod/*; do
                [ "${file##*/}" = gpus.json ] || rm -rf "$file"
              done
              # By itself, the agent would count only the CPUs that its container may use.
              set -- /sys/devices/system/cpu/cpu[0-9]*
              printf 'name = "%s"\naddress = "%s"\ncpus = %s\n%s' "$NODE" "$POD_IP" $# "$CONFIG" > /run/berth/agent.toml
              {{- if $agent.metricsTokens }}
              install -d /run/berth/tls
              echo "$METRICS_TOKENS" > /run/berth/tls/metrics-tokens
              {{- end }}
              exec berth-kube join --signer={{ include "berth.signer" . }} --into=/run/berth/tls
          env:
            - {name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            - {name: METRICS_TOKENS, value: {{ quote $agent.metricsTokens }}}
            - name: CONFIG
              value: |
                masters = {{ include "berth.addresses" . | splitList "," | toJson }}
                data_dir = "/var/lib/berth-agent-pod"
                tls_dir = "/run/berth/tls"
                only_pods = true
                gpus = "auto"
                labels.agent = "pod"
                telemetry.host_root = "/host"
                isolation.cgroup = "off"
                copies.listen = "off"
                disk.reserve = 0
                {{- $agent.config | nindent 16 }}
          volumeMounts:
            - {name: run, mountPath: /run/berth}
            - {name: data, mountPath: /var/lib/berth-agent-pod}
            - {name: host, mountPath: /host, readOnly: true, mountPropagation: HostToContainer}
      containers:
        - name: agent
          {{- omit (include "berth.container" (list . $agent) | fromYaml) "securityContext" | toYaml | nindent 10 }}
          # NVML opens every GPU's device file, although none is allocated to this pod.
          securityContext: {privileged: true, readOnlyRootFilesystem: true}
          command: [berth-agent, --config, /run/berth/agent.toml]
          ports: [{name: metrics, containerPort: 7602}]
          env: {{ toJson $agent.env }}
          volumeMounts:
            - {name: run, mountPath: /run/berth}
            - {name: tmp, mountPath: /tmp}
            - {name: data, mountPath: /var/lib/berth-agent-pod}
            # The GPU Operator mounts and unmounts its driver while this pod runs.
            - {name: host, mountPath: /host, readOnly: true, mountPropagation: HostToContainer}
      volumes:
        - {name: run, emptyDir: {medium: Memory, sizeLimit: 4Mi}}
        - {name: tmp, emptyDir: {}}
        - {name: data, hostPath: {path: /var/lib/berth-agent-pod, type: DirectoryOrCreate}}
        - {name: host, hostPath: {path: {{ quote $agent.hostRoot }}, type: Directory}}
{{- end }}
