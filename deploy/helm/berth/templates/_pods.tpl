{{- define "berth.confined" -}}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{/* Takes (list $ VALUES_OF_THE_COMPONENT). */}}
{{- define "berth.container" -}}
{{- $ := first . }}
{{- with $.Values.image -}}
image: "{{ .repository }}:{{ .tag | default $.Chart.AppVersion }}{{ with .digest }}@{{ . }}{{ end }}"
imagePullPolicy: {{ .pullPolicy }}
{{- end }}
terminationMessagePolicy: FallbackToLogsOnError
resources: {{- toYaml (last .).resources | nindent 2 }}
{{ include "berth.confined" . }}
{{- end }}

{{/*
A pod's template. Takes (list $ COMPONENT PARTS), where PARTS has `container` and may have `spec`, `annotations`,
`mounts`, `volumes` and `sidecar`.
*/}}
{{- define "berth.pod" -}}
{{- $ := first . }}
{{- $role := index . 1 }}
{{- $parts := last . }}
{{- $self := list $ $role }}
{{- $isMaster := eq $role "master" }}
{{- $joins := not (empty $.Values.external.masters) }}
{{- $own := deepCopy $.Values.pods }}
{{- range $key, $value := get $.Values (ternary "masters" $role $isMaster) }}{{ $_ := set $own $key $value }}{{ end -}}
metadata:
  labels: {{- merge (include "berth.labels" $self | fromYaml) $own.podLabels | toYaml | nindent 4 }}
  annotations:
    {{- merge (dict "kubectl.kubernetes.io/default-container" $role) ($parts.annotations | default dict) $own.podAnnotations | toYaml | nindent 4 }}
spec:
  automountServiceAccountToken: {{ has $role (list "bridge" "registrar") }}
  # Services would add variables that begin with BERTH_.
  enableServiceLinks: false
  securityContext: {{- toYaml $own.podSecurityContext | nindent 4 }}
  {{- range $key, $value := merge (pick $own "nodeSelector" "tolerations" "priorityClassName") ($parts.spec | default dict) }}
  {{- if $value }}{{ dict $key $value | toYaml | nindent 2 }}{{ end }}
  {{- end }}
  {{- include "berth.pullSecrets" $ | nindent 2 }}
  affinity:
    {{- with $own.affinity }}{{ toYaml . | nindent 4 }}{{ end }}
    {{- if not (hasKey $own.affinity "podAntiAffinity") }}
    podAntiAffinity:
      {{- if eq (get $own "spread") "required" }}
      requiredDuringSchedulingIgnoredDuringExecution:
        - topologyKey: kubernetes.io/hostname
          labelSelector:
            matchLabels: {{- include "berth.selector" $self | nindent 14 }}
      {{- end }}
      preferredDuringSchedulingIgnoredDuringExecution:
        {{- range list "kubernetes.io/hostname" "topology.kubernetes.io/zone" }}
        - weight: 100
          podAffinityTerm:
            topologyKey: {{ . }}
            labelSelector:
              matchLabels: {{- include "berth.selector" $self | nindent 16 }}
        {{- end }}
    {{- end }}
  initContainers:
    - name: certificate
      {{- include "berth.container" (list $ $own) | nindent 6 }}
      # Berth refuses a key that a group can read, and fsGroup makes every file so.
      command:
        - sh
        - -ec
        - |
          {{- if $isMaster }}
          install -D -m 600 -t /run/berth/tls /secret/*
          {{- else if $joins }}
          if [ -e "$BERTH_TLS_DIR/identity.pem" ]; then
            chmod 600 "$BERTH_TLS_DIR/identity.pem"
            berth cert renew && exit
          fi
          if [ ! -e "/secret/$POD_NAME" ]; then
            echo "error: the Secret {{ $.Values.external.tokenSecret }} has no token under the key $POD_NAME" >&2
            exit 1
          fi
          berth join --token - < "/secret/$POD_NAME"
          {{- else }}
          install -m 600 -t /authority /secret/ca.pem /secret/ca-key.pem
          berth cert issue --authority /authority --role {{ eq $role "registrar" | ternary "admin" $role }} --name "$POD_NAME"
          {{- end }}
      env: {{- include "berth.env" $self | nindent 8 }}
      volumeMounts:
        - {name: run, mountPath: /run/berth}
        - {name: secret, mountPath: /secret, readOnly: true}
        {{- if not (or $isMaster $joins) }}
        - {name: authority, mountPath: /authority}
        {{- end }}
  containers:
    - name: {{ $role }}
      {{- include "berth.container" (list $ $own) | nindent 6 }}
      {{- toYaml $parts.container | nindent 6 }}
      env: {{- include "berth.env" $self | nindent 8 }}
        {{- with $own.env }}{{ toYaml . | nindent 8 }}{{ end }}
      volumeMounts:
        - {name: run, mountPath: /run/berth}
        - {name: tmp, mountPath: /tmp}
        {{- with concat ($parts.mounts | default list) $own.volumeMounts }}{{ toYaml . | nindent 8 }}{{ end }}
    {{- with $parts.sidecar }}{{ list . | toYaml | nindent 4 }}{{ end }}
  volumes:
    - {name: tmp, emptyDir: {}}
    - name: secret
      secret:
        secretName: {{ ternary $.Values.external.tokenSecret $.Values.masters.authoritySecret $joins | quote }}
        optional: {{ $joins }}
        defaultMode: 0440
    {{- if not $joins }}
    - {name: run, emptyDir: {medium: Memory, sizeLimit: 4Mi}}
    {{- if not $isMaster }}
    - {name: authority, emptyDir: {medium: Memory, sizeLimit: 4Mi}}
    {{- end }}
    {{- end }}
    {{- with concat ($parts.volumes | default list) $own.volumes }}{{ toYaml . | nindent 4 }}{{ end }}
{{- end }}

{{/* Takes (list $ COMPONENT). */}}
{{- define "berth.env" -}}
- {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
{{- if eq (last .) "master" }}
- {name: BERTH_ADDR, value: "unix:/run/berth/berth.sock"}
{{- else }}
- {name: BERTH_ADDR, value: {{ include "berth.addresses" (first .) | quote }}}
- {name: BERTH_TLS_DIR, value: /run/berth/tls}
{{- end }}
{{- end }}

{{/* Takes (list NAME STORAGE). It has no labels, since an upgrade could not change them. */}}
{{- define "berth.claim" -}}
volumeClaimTemplates:
  - metadata: {name: {{ first . }}}
    spec:
      accessModes: [ReadWriteOnce]
      resources: {requests: {storage: {{ (last .).size }}}}
      {{- with (last .).className }}
      storageClassName: {{ quote . }}
      {{- end }}
{{- end }}

{{/* Takes (list $ COMPONENT). */}}
{{- define "berth.budget" -}}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {{- include "berth.metadata" . | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "berth.selector" . | nindent 6 }}
{{- end }}

{{/* Bridge, registrar, gateway or page. Takes (list $ COMPONENT), and the pod's parts from the template berth.COMPONENT. */}}
{{- define "berth.workload" -}}
{{- $ := first . }}
{{- $replicas := dig "replicas" 1 (get $.Values (last .)) | int -}}
apiVersion: apps/v1
kind: {{ empty $.Values.external.masters | ternary "Deployment" "StatefulSet" }}
metadata: {{- include "berth.metadata" . | nindent 2 }}
spec:
  replicas: {{ $replicas }}
  minReadySeconds: 5
  selector:
    matchLabels: {{- include "berth.selector" . | nindent 6 }}
  {{- if $.Values.external.masters }}
  serviceName: {{ include "berth.name" $ }}-{{ last . }}
  podManagementPolicy: Parallel
  {{- include "berth.claim" (list "run" $.Values.external.storage) | nindent 2 }}
  {{- end }}
  template: {{- include "berth.pod" (append . (include (printf "berth.%s" (last .)) $ | fromYaml)) | nindent 4 }}
{{- if gt $replicas 1 }}
---
{{ include "berth.budget" . }}
{{- end }}
{{- end }}
