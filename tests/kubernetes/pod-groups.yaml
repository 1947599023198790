# The kind of the coscheduling plugin, without its schema.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: { name: podgroups.scheduling.x-k8s.io }
spec:
  group: scheduling.x-k8s.io
  scope: Namespaced
  names: { kind: PodGroup, plural: podgroups }
  versions:
    - name: v1alpha1
      served: true
      storage: true
      schema: { openAPIV3Schema: { type: object, x-kubernetes-preserve-unknown-fields: true } }
