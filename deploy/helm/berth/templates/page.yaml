{{- define "berth.page" -}}
{{- $page := .Values.page }}
{{- $secret := $page.proxySecret | default (printf "%s-page" (include "berth.name" .)) -}}
container:
  command:
    - berth
    - ui
    - --listen=127.0.0.1:7680
    - --proxy-secret=/etc/berth/secret
    - --user-header={{ $page.userHeader }}
    {{- if $page.guests }}
    - --guests
    {{- end }}
mounts:
  - {name: proxy, mountPath: /etc/berth, readOnly: true}
volumes:
  - {name: proxy, secret: {secretName: {{ quote $secret }}, defaultMode: 0440}}
sidecar:
  name: proxy
  {{- omit $page.proxy "name" "env" "ports" | toYaml | nindent 2 }}
  ports: {{ prepend ($page.proxy.ports | default list) (dict "name" "http" "containerPort" $page.proxyPort) | toJson }}
  env:
    - {name: BERTH_PROXY_SECRET, valueFrom: {secretKeyRef: {name: {{ quote $secret }}, key: secret}}}
    {{- with $page.proxy.env }}{{ toYaml . | nindent 4 }}{{ end }}
  {{- if not $page.proxy.securityContext }}{{ include "berth.confined" . | nindent 2 }}{{ end }}
  {{- if not $page.proxy.readinessProbe }}
  readinessProbe: {tcpSocket: {port: http}}
  {{- end }}
{{- end }}

{{- $_ := mergeOverwrite .Values.page (.Values.ui | default dict) }}
{{- if .Values.page.enabled }}
{{- if not .Values.page.proxy.image }}
{{- fail "page.proxy.image: the web UI needs a proxy that signs people in; see values.yaml" }}
{{- end }}
{{- $self := list . "page" }}
{{- $name := printf "%s-page" (include "berth.name" .) }}
{{ include "berth.workload" $self }}
---
apiVersion: v1
kind: Service
metadata: {{- include "berth.metadata" $self | nindent 2 }}
spec:
  selector: {{- include "berth.selector" $self | nindent 4 }}
  ports: [{name: http, port: 80, targetPort: http}]
{{- if not .Values.page.proxySecret }}
---
apiVersion: v1
kind: Secret
metadata: {{- include "berth.metadata" $self | nindent 2 }}
data:
  secret: {{ lookup "v1" "Secret" .Release.Namespace $name | dig "data" "secret" (randAlphaNum 48 | b64enc) }}
{{- end }}
{{- with .Values.page.ingress }}
{{- if .host }}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {{- include "berth.metadata" $self | nindent 2 }}
  annotations: {{- toYaml .annotations | nindent 4 }}
spec:
  {{- with .className }}
  ingressClassName: {{ quote . }}
  {{- end }}
  tls:
    - hosts: [{{ quote .host }}]
      {{- with .tlsSecret }}
      secretName: {{ quote . }}
      {{- end }}
  rules:
    - host: {{ quote .host }}
      http:
        paths:
          - {path: /, pathType: Prefix, backend: {service: {name: {{ $name }}, port: {name: http}}}}
{{- end }}
{{- end }}
{{- end }}
