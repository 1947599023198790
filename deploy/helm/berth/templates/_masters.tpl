{{/*
The masters as a YAML list of pod, id, host, address and joins. Followers send agents to the leader's address, and hosts
do not resolve the cluster's names, so each master has a Service at a fixed address.
*/}}
{{- define "berth.masters" -}}
{{- $hosts := .Values.masters.addresses }}
{{- $count := int .Values.masters.replicas }}
{{- if not $hosts }}
  {{- $first := dig "spec" "clusterIP" "10.96.0.1" (lookup "v1" "Service" "default" "kubernetes") }}
  {{- if or (ne .Values.masters.service.type "ClusterIP") (not (regexMatch "[.:]1$" $first)) }}
    {{- fail "masters.addresses: none can be chosen for this Service type or range; name one for each master" }}
  {{- end }}
  {{- range until $count }}{{ $hosts = append $hosts (printf "%s%d" $first (add1 .)) }}{{ end }}
{{- end }}
{{- if ne (len $hosts) $count }}
  {{- fail (printf "masters.addresses has %d entries, but masters.replicas is %d" (len $hosts) $count) }}
{{- end }}
{{- range $index, $host := $hosts }}
{{- $number := toString (add1 $index) }}
- pod: {{ include "berth.name" $ }}-master-{{ $number }}
  id: "{{ get $.Values.masters.joined $number | default $number | int }}"
  joins: {{ hasKey $.Values.masters.joined $number }}
  host: {{ quote $host }}
  address: {{ printf (ternary "[%s]:7600" "%s:7600" (contains ":" $host)) $host | quote }}
{{- end }}
{{- end }}

{{- define "berth.addresses" -}}
{{- $all := .Values.external.masters }}
{{- if not $all }}
  {{- range include "berth.masters" . | fromYamlArray }}{{ $all = append $all .address }}{{ end }}
{{- end }}
{{- join "," $all }}
{{- end }}

{{- define "berth.anyAddress" -}}
{{ ternary "[::]" "0.0.0.0" (contains "[" (include "berth.addresses" .)) }}
{{- end }}

{{/* Takes (list $ MASTERS). Once there is a log, it says who the masters are, and values cannot change that. */}}
{{- define "berth.checkMasters" -}}
{{- $ := first . }}
{{- $masters := last . }}
{{- $ids := list }}
{{- range $masters }}{{ $ids = append $ids .id }}{{ end }}
{{- if ne (len (uniq $ids)) (len $ids) }}{{ fail "masters.joined: two masters have the same id" }}{{ end }}
{{- range keys $.Values.masters.joined }}
  {{- if gt (int .) (len $masters) }}{{ fail (printf "masters.joined: there is no pod %s; raise masters.replicas" .) }}{{ end }}
{{- end }}
{{- $record := lookup "v1" "ConfigMap" $.Release.Namespace (printf "%s-master" (include "berth.name" $)) }}
{{- $before := dig "data" "masters.yaml" "[]" $record | fromYamlArray }}
{{- $hasLog := false }}
{{- range $before }}
  {{- if lookup "v1" "PersistentVolumeClaim" $.Release.Namespace (printf "data-%s" .pod) }}{{ $hasLog = true }}{{ end }}
{{- end }}
{{- if and $hasLog (not $.Values.masters.allowChange) }}
  {{- if lt (len $masters) (len $before) }}
    {{- fail (printf "masters.replicas: the cluster has %d masters; run `berth masters remove` first, then set masters.allowChange" (len $before)) }}
  {{- end }}
  {{- range $index, $master := $masters }}
    {{- $old := dict "id" "" }}
    {{- if lt $index (len $before) }}{{ $old = index $before $index }}{{ end }}
    {{- if and (ne $old.id .id) (not .joins) }}
      {{- fail (printf "masters.joined must name pod %d, which is not one of the cluster's first masters" (add1 $index)) }}
    {{- else if and (eq $old.id .id) (ne $old.address .address) }}
      {{- fail (printf "masters.addresses: the cluster knows master %s at %s; keep that, or delete the masters' volumes to start anew" .id $old.address) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- end }}

{{/* Takes (list $ MASTERS). */}}
{{- define "berth.configs" -}}
{{- $ := first . }}
{{- $masters := last . }}
{{- $listen := include "berth.anyAddress" $ }}
{{- range $masters }}
{{ .pod }}.toml: |
  id = {{ .id }}
  join = {{ .joins }}
  listen = "{{ $listen }}:7600"
  socket = "/run/berth/berth.sock"
  tls_dir = "/run/berth/tls"
  data_dir = "/var/lib/berth/master-{{ .id }}"
  policy = {{ quote $.Values.masters.policy }}
  {{- with $.Values.masters.config }}{{ trim . | nindent 2 }}{{ end }}
  {{- range $masters }}

  [[masters]]
  id = {{ .id }}
  address = {{ quote .address }}
  {{- end }}
{{- end }}
{{- end }}
