# Inserts a container at index 0 of every pod, as Linkerd does. It never exits by itself.
apiVersion: admissionregistration.k8s.io/v1beta1
kind: MutatingAdmissionPolicy
metadata: {name: e2e-sidecars}
spec:
  matchConstraints:
    resourceRules:
    - {apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods]}
  reinvocationPolicy: Never
  mutations:
  - patchType: JSONPatch
    jsonPatch:
      expression: >
        [JSONPatch{op: "add", path: "/spec/containers/0", value: Object.spec.containers{
          name: "added-proxy",
          image: "localhost/pause:1",
          imagePullPolicy: "Never",
          securityContext: Object.spec.containers.securityContext{
            allowPrivilegeEscalation: false,
            capabilities: Object.spec.containers.securityContext.capabilities{drop: ["ALL"]}
          }
        }}]
---
apiVersion: admissionregistration.k8s.io/v1beta1
kind: MutatingAdmissionPolicyBinding
metadata: {name: e2e-sidecars}
spec:
  policyName: e2e-sidecars
  matchResources:
    namespaceSelector:
      matchLabels: {kubernetes.io/metadata.name: e2e-sidecars}
