# Runs etcd. A member that was removed wipes its data and adds itself as a voter, if both other pods are healthy.
set -eu
data=/data/etcd
others=$(echo "$ENDPOINTS" | tr , '\n' | grep -v "//$ETCD_NAME\." | xargs | tr ' ' ,)
if [ -f /data/removed ] && etcdctl --endpoints "$others" endpoint health; then
  etcdctl --endpoints "$others" member add "$ETCD_NAME" --peer-urls "$ETCD_INITIAL_ADVERTISE_PEER_URLS" > /data/added
  rm -rf "$data" /data/removed
  eval "$(sed -n 's/^ETCD_/export &/p' /data/added)"
fi
etcd --data-dir "$data" --log-outputs stderr,/data/log &
trap 'kill $!; wait' TERM
wait $! || true
if grep -q 'permanently removed\|removed member' /data/log; then touch /data/removed; fi
rm /data/log
