{{- with .Values.bridge.namespaceLabels }}
{{- if not $.Values.bridge.enabled }}
{{- fail "bridge.namespaceLabels needs bridge.enabled: nothing would schedule the pods of these namespaces" }}
{{- end }}
{{- $api := "" }}
{{- range list "admissionregistration.k8s.io/v1beta1" "admissionregistration.k8s.io/v1" }}
{{- if $.Capabilities.APIVersions.Has (printf "%s/MutatingAdmissionPolicy" .) }}
{{- $api = . }}
{{- end }}
{{- end }}
{{- if not $api }}
{{- fail "bridge.namespaceLabels needs the API MutatingAdmissionPolicy, which this cluster does not serve. Use Kubernetes 1.36, or start the API server of 1.34 or 1.35 with --feature-gates=MutatingAdmissionPolicy=true --runtime-config=admissionregistration.k8s.io/v1beta1=true. With `helm template`, add --api-versions admissionregistration.k8s.io/v1/MutatingAdmissionPolicy" }}
{{- end }}
{{- $name := printf "%s-bridge" (include "berth.name" $) }}
{{- $schedulers := $.Values.bridge.schedulerNames }}
{{- $toleration := dict "key" "berth/only" "operator" "Exists" "effect" "NoSchedule" | toJson }}
apiVersion: {{ $api }}
kind: MutatingAdmissionPolicy
metadata:
  name: {{ $name }}
  labels: {{- include "berth.labels" (list $ "bridge") | nindent 4 }}
spec:
  failurePolicy: Fail
  reinvocationPolicy: IfNeeded
  matchConstraints:
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods]}
    namespaceSelector:
      matchLabels: {{ toJson . }}
      # Berth needs the pods of these namespaces to start.
      matchExpressions:
        - {key: kubernetes.io/metadata.name, operator: NotIn, values: [kube-system, {{ quote $.Release.Namespace }}]}
  matchConditions:
    - name: names-no-other-scheduler
      expression: >-
        object.spec.schedulerName in {{ append $schedulers "default-scheduler" | toJson }}
    - name: has-no-node
      expression: object.spec.?nodeName.orValue("") == ""
    # A DaemonSet also has pods on nodes that Berth does not manage.
    - name: is-no-daemon
      expression: object.metadata.?ownerReferences.orValue([]).all(owner, owner.kind != "DaemonSet")
  mutations:
    - patchType: JSONPatch
      jsonPatch:
        expression: >-
          object.spec.schedulerName != "default-scheduler" ? [] :
          [JSONPatch{op: "add", path: "/spec/schedulerName", value: {{ first $schedulers | quote }}}]
    - patchType: JSONPatch
      jsonPatch:
        expression: >-
          !has(object.spec.tolerations) ? [JSONPatch{op: "add", path: "/spec/tolerations", value: [{{ $toleration }}]}] :
          object.spec.tolerations.exists(toleration, toleration.?key.orValue("") == "berth/only") ? [] :
          [JSONPatch{op: "add", path: "/spec/tolerations/-", value: {{ $toleration }}}]
---
apiVersion: {{ $api }}
kind: MutatingAdmissionPolicyBinding
metadata:
  name: {{ $name }}
  labels: {{- include "berth.labels" (list $ "bridge") | nindent 4 }}
spec:
  policyName: {{ $name }}
{{- end }}
