# What it may read of the Kubernetes cluster itself: whether the node that a volume is bound to still exists.
- apiGroups: [""]
  resources: [nodes]
  verbs: [get, list, watch]
- apiGroups: [""]
  resources: [persistentvolumes]
  verbs: [get, list, watch]
# Whether the class of a volume that is not bound exists.
- apiGroups: [storage.k8s.io]
  resources: [storageclasses]
  verbs: [get]
# Whether another release of the operator, which manages the same clusters, still runs.
- apiGroups: [coordination.k8s.io]
  resources: [leases]
  verbs: [get]
# Whether a namespace is being deleted: nothing can be made in it then, a pod that removes a backup included. The UID of
# kube-system identifies this Kubernetes cluster in backups.
- apiGroups: [""]
  resources: [namespaces]
  verbs: [get]
