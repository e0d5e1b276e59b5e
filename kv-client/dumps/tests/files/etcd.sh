# Fills the etcd that ETCDCTL_ENDPOINTS names, and saves a snapshot to the file that is given.
set -euo pipefail

etcdctl put text first
etcdctl put text "hello, world"
etcdctl put deleted value
etcdctl del deleted
etcdctl put again first
etcdctl del again
etcdctl put again second
etcdctl put empty ""
etcdctl put $'\xff\x01' $'\xfe'
head -c 5000 /dev/zero | tr '\0' x | etcdctl put long
lease="$(etcdctl lease grant 3600 | cut -d ' ' -f 2)"
etcdctl put --lease="$lease" leased value
gone="$(etcdctl lease grant 3600 | cut -d ' ' -f 2)"
etcdctl put --lease="$gone" revoked value
etcdctl lease revoke "$gone"
# Enough for pages that lead to others.
for number in {100..179}; do
    etcdctl put "many/$number" "value $number, as long as it takes to fill more than a page"
done
etcdctl defrag
etcdctl snapshot save "$1"
