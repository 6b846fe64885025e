# Removes every member that is not a pod of the StatefulSet.
set -eu
members=$(etcdctl --endpoints "$ENDPOINTS" member list)
echo "$members" | tr -d , | while read -r id _ name _; do
  case $ENDPOINTS in
    *"//$name."*) ;;
    *) etcdctl --endpoints "$ENDPOINTS" member remove "$id" ;;
  esac
done
