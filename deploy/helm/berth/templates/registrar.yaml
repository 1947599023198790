{{- define "berth.registrar" -}}
spec:
  serviceAccountName: {{ include "berth.name" . }}-registrar
container:
  command:
    - berth-kube
    - registrar
    - --signer={{ include "berth.signer" . }}
    - --account={{ include "berth.name" . }}-agent
{{- end }}

{{- if and (.Values.agent).enabled .Values.registrar }}
{{ include "berth.account" (list . "registrar") }}
rules:
  - apiGroups: [certificates.k8s.io]
    resources: [certificatesigningrequests]
    verbs: [list]
  - apiGroups: [certificates.k8s.io]
    resources: [certificatesigningrequests/approval, certificatesigningrequests/status]
    verbs: [patch]
  - apiGroups: [certificates.k8s.io]
    resources: [signers]
    resourceNames: [{{ include "berth.signer" . }}]
    verbs: [approve, sign]
---
{{ include "berth.workload" (list . "registrar") }}
{{- end }}
