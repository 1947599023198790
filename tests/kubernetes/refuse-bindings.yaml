# As a site's own rule might, this refuses to bind pods with the name `refused`.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: { name: refuse }
spec:
  matchConstraints:
    resourceRules: [{ apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods/binding] }]
  validations: [{ expression: "request.name != 'refused'", message: not today }]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: { name: refuse }
spec: { policyName: refuse, validationActions: [Deny] }
