// The writes that the window of an overloaded node does not hold back.

package connection

import (
	"bytes"
	"slices"

	"example.com/kv/internal/pb"
)

// leasedPrefixes are the key prefixes of leases, and of the claims of locks and consumer groups.
var leasedPrefixes = [][]byte{[]byte("lease:"), []byte("lock:{"), []byte("consumer:{")}

// renewsOrReleases reports whether a request renews or releases a lease or a lock. A renewal that competed with the
// client's other writes could let its lease expire, and a late release blocks other clients.
func renewsOrReleases(request *pb.PipelineCall) bool {
	if operations := request.GetBatchWrite().GetOperations(); len(operations) == 1 {
		return operations[0].GetExpire().GetExpiry().GetLeaseMs() > 0
	}
	key := request.GetDelete().GetKey()
	return key != nil && slices.ContainsFunc(leasedPrefixes, func(prefix []byte) bool { return bytes.HasPrefix(key, prefix) })
}
