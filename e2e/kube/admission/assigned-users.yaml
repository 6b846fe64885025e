# Rejects users and groups outside of the range of the namespace, as OpenShift's restricted security context constraints do.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: e2e-assigned-users}
spec:
  matchConstraints:
    resourceRules:
    - {apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods]}
  validations:
  - expression: >
      object.spec.securityContext.runAsUser >= 1000660000 && object.spec.securityContext.runAsUser < 1000670000 &&
      object.spec.securityContext.fsGroup == 1000660000
    reason: Forbidden
    message: unable to validate against any security context constraint
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: e2e-assigned-users}
spec:
  policyName: e2e-assigned-users
  validationActions: [Deny]
  matchResources:
    namespaceSelector:
      matchLabels: {kubernetes.io/metadata.name: e2e-assigned-users}
