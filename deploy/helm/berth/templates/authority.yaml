{{/* A Job and not a template makes the key, so that it is in no release's history and `helm template` never draws a new one. */}}
{{- define "berth.init" -}}
restartPolicy: OnFailure
serviceAccountName: {{ include "berth.name" . }}-init
enableServiceLinks: false
securityContext: {{ toJson .Values.pods.podSecurityContext }}
{{- range list "nodeSelector" "tolerations" "affinity" }}
{{ . }}: {{ get $.Values.masters . | default (get $.Values.pods .) | toJson }}
{{- end }}
{{ include "berth.pullSecrets" . }}
containers:
  - name: init
    {{- include "berth.container" (list . .Values.bridge) | nindent 4 }}
    command: [berth-kube, init, --secret={{ .Values.masters.authoritySecret }}]
{{- end }}

{{- if and .Values.masters.createAuthority (not .Values.external.masters) }}
{{- if not (lookup "v1" "Secret" .Release.Namespace .Values.masters.authoritySecret) }}
{{- $self := list . "init" }}
{{- $name := printf "%s-init" (include "berth.name" .) }}
{{- $spec := include "berth.init" . }}
{{- $masters := lookup "apps/v1" "StatefulSet" .Release.Namespace (printf "%s-master" (include "berth.name" .)) }}
{{- if dig "status" "readyReplicas" 0 $masters }}
{{- fail (printf "masters.createAuthority: masters run, but the Secret %s is gone; restore it, since a new authority would split the cluster" .Values.masters.authoritySecret) }}
{{- end }}
apiVersion: v1
kind: ServiceAccount
metadata: {{- include "berth.metadata" $self | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{- include "berth.metadata" $self | nindent 2 }}
rules:
  - apiGroups: [""]
    resources: [secrets]
    verbs: [create]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{- include "berth.metadata" $self | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ quote .Release.Namespace }}}
---
apiVersion: batch/v1
kind: Job
metadata:
  # A Job's template cannot be changed.
  name: {{ $name }}-{{ sha256sum $spec | trunc 8 }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "berth.labels" $self | nindent 4 }}
spec:
  template:
    spec: {{- $spec | nindent 6 }}
{{- end }}
{{- end }}
