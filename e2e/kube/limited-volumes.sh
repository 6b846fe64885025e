#!/usr/bin/env bash
# The provisioner of the StorageClass `limited`, which cluster.sh starts. Each volume is an ext4 file system on a loop device.
# A tmpfs would count toward the memory limit of its pod.
#   limited-volumes.sh DIRECTORY KUBECTL...
set -uo pipefail
directory=$1
shift
kubectl=("$@")

create() { # uid namespace name size node
  local path=$directory/limited-$1
  if ! mountpoint -q "$path"; then
    # CSI drivers reserve no blocks for root either. The loop device keeps the deleted image until it is unmounted.
    mkdir -p "$path" && truncate -s "$(numfmt --from=auto "$4")" "$path.img" && mkfs.ext4 -q -m 0 "$path.img" &&
      mount -o loop "$path.img" "$path" && rm "$path.img" && chmod 777 "$path" || return
  fi
  "${kubectl[@]}" apply -f - <<Y
apiVersion: v1
kind: PersistentVolume
metadata: {name: limited-$1}
spec:
  storageClassName: limited
  claimRef: {uid: $1, namespace: $2, name: $3}
  capacity: {storage: "$4"}
  accessModes: [ReadWriteOnce]
  hostPath: {path: $path}
  nodeAffinity:
    required:
      nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [$5]}]}]
Y
}

delete() { # uid
  "${kubectl[@]}" delete pv "limited-$1" --wait=false --ignore-not-found
  umount -l "$directory/limited-$1" && rmdir "$directory/limited-$1"
}

claims='select(.object.spec.storageClassName == "limited") | [.type, (.object | .status.phase,
  (.metadata | .uid, .namespace, .name), .spec.resources.requests.storage,
  .metadata.annotations["volume.kubernetes.io/selected-node"])] | @tsv'
# The API server ends a watch from time to time.
while sleep 1; do
  "${kubectl[@]}" get pvc --all-namespaces --watch --output-watch-events -o json | jq --unbuffered -r "$claims" |
    while read -r event phase uid namespace name size node; do
      if [ "$event" = DELETED ]; then
        delete "$uid"
      elif [ "$phase" = Pending ] && [ -n "$node" ]; then
        create "$uid" "$namespace" "$name" "$size" "$node"
      fi
    done
done
