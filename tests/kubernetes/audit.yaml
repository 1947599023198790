# The bridge's calls, for record.py.
apiVersion: audit.k8s.io/v1
kind: Policy
omitStages: [RequestReceived]
rules:
  - level: Request
    users: ["system:serviceaccount:berth:berth-bridge"]
    resources: [{ resources: [pods/binding] }]
  - level: Metadata
    users: ["system:serviceaccount:berth:berth-bridge"]
