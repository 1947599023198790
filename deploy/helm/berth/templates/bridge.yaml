{{- define "berth.bridge" -}}
spec:
  serviceAccountName: {{ include "berth.name" . }}-bridge
container:
  command:
    - berth-kube
    - --lease={{ include "berth.name" . }}-kube
    {{- with .Values.bridge }}
    - --lease-duration={{ .leaseDuration }}
    - --device-class={{ .deviceClass }}
    - --driver={{ .driver }}
    {{- range .schedulerNames }}
    - --scheduler-name={{ . }}
    {{- end }}
    {{- range .gpuResources }}
    - --gpu-resource={{ . }}
    {{- end }}
    {{- range .topologyLabels }}
    - --topology-label={{ . }}
    {{- end }}
    {{- range .queueLabels }}
    - --queue-label={{ . }}
    {{- end }}
    {{- with .startTimeout }}
    - --start-timeout={{ . }}
    {{- end }}
    {{- if kindIs "bool" .chargeGpuSlices }}
    - --charge-gpu-slices={{ .chargeGpuSlices }}
    {{- end }}
    {{- if kindIs "bool" .reserveMinResources }}
    - --reserve-min-resources={{ .reserveMinResources }}
    {{- end }}
    {{- if .metrics }}
    - --metrics={{ include "berth.anyAddress" $ }}:9403
  ports: [{name: metrics, containerPort: 9403}]
    {{- end }}
    {{- end }}
{{- end }}

{{- if .Values.bridge.enabled }}
{{- if has "default-scheduler" .Values.bridge.schedulerNames }}
{{- fail "bridge.schedulerNames: default-scheduler is kube-scheduler's name, which must place the chart's own pods" }}
{{- end }}
{{ include "berth.workload" (list . "bridge") }}
{{- end }}
