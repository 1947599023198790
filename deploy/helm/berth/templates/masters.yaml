{{- define "berth.master" -}}
container:
  {{- with .Values.masters.restoreFrom }}
  command:
    - sh
    - -ec
    - |
      set -- "$1" /var/lib/berth/master-*[0-9]
      [ -d "$2" ] || berth-scheduler restore --config "$0" --backup "$1"
      exec berth-scheduler --config "$0"
    - /etc/berth/$(POD_NAME).toml
    - {{ quote . }}
  {{- else }}
  command: [berth-scheduler, --config, /etc/berth/$(POD_NAME).toml]
  {{- end }}
  ports: [{name: berth, containerPort: 7600}]
  # It passes while this master has a leader, so an upgrade or a drain takes the next one only then.
  readinessProbe:
    exec: {command: [berth, masters]}
    periodSeconds: 5
    timeoutSeconds: 15
mounts:
  - {name: data, mountPath: /var/lib/berth}
  - {name: config, mountPath: /etc/berth, readOnly: true}
  {{- if .Values.masters.storeSecret }}
  - {name: store, mountPath: /etc/berth-store, readOnly: true}
  {{- end }}
volumes:
  - {name: config, configMap: {name: {{ include "berth.name" . }}-master}}
  {{- with .Values.masters.storeSecret }}
  - {name: store, secret: {secretName: {{ quote . }}, defaultMode: 0440}}
  {{- end }}
{{- end }}

{{- if not .Values.external.masters }}
{{- $self := list . "master" }}
{{- $masters := include "berth.masters" . | fromYamlArray }}
{{- $configs := include "berth.configs" (list . $masters) | trim }}
{{- include "berth.checkMasters" (list . $masters) }}
apiVersion: v1
kind: ConfigMap
metadata: {{- include "berth.metadata" $self | nindent 2 }}
  annotations:
    # It stays with the volumes, so that the next install is checked against them.
    helm.sh/resource-policy: keep
data:
  masters.yaml: | {{- toYaml $masters | nindent 4 }}
  {{- $configs | nindent 2 }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {{- include "berth.metadata" $self | nindent 2 }}
spec:
  replicas: {{ len $masters }}
  ordinals: {start: 1}
  serviceName: {{ include "berth.name" . }}-master
  # None is ready before most of them run.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "berth.selector" $self | nindent 6 }}
  {{- include "berth.claim" (list "data" .Values.masters.storage) | nindent 2 }}
  {{- /* Not of the list of masters: while one is being replaced, no other may restart. */}}
  {{- $sum := pick .Values.masters "policy" "config" | toJson | sha256sum }}
  {{- $parts := set (include "berth.master" . | fromYaml) "annotations" (dict "checksum/config" $sum) }}
  template: {{- include "berth.pod" (append $self $parts) | nindent 4 }}
{{- if gt (len $masters) 1 }}
---
{{ include "berth.budget" $self }}
{{- end }}
{{- $service := .Values.masters.service }}
{{- range $masters }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .pod }}
  namespace: {{ quote $.Release.Namespace }}
  labels: {{- include "berth.labels" $self | nindent 4 }}
  annotations: {{- toYaml $service.annotations | nindent 4 }}
spec:
  {{- include "berth.serviceType" $service | nindent 2 }}
  {{- if regexMatch "^[0-9.]+$|:" .host }}
  {{ eq $service.type "ClusterIP" | ternary "clusterIP" "loadBalancerIP" }}: {{ quote .host }}
  {{- end }}
  # Masters must reach each other to get ready.
  publishNotReadyAddresses: true
  selector: {{- include "berth.selector" $self | nindent 4 }}
    statefulset.kubernetes.io/pod-name: {{ .pod }}
  ports: [{name: berth, port: 7600, targetPort: berth}]
{{- end }}
{{- end }}
