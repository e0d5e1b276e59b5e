// Chooses the node for each attempt of a request.
//
// The shard's leader is preferred. If it has just failed, another replica is tried, because replicas learn of the new
// leader first. A leader that was never reachable may be alive on another network, such as a container's, so the
// request is then forwarded through a connected node.

package execute

import (
	"slices"

	"example.com/kv/internal/connection"
	"example.com/kv/internal/pb"
	"example.com/kv/internal/routes"
)

// choice is where an attempt goes; nowhere if node is nil.
type choice struct {
	node *connection.Node
	// replica is the node's id; 0 if it only sends the request on.
	replica uint64
	// hasOther tells that a slow connection is not worth waiting for.
	hasOther bool
}

func (r *request) choose(route *routes.Route) choice {
	var leader *pb.RouteReplica
	if r.kind != ReadAnywhere {
		id := route.Leader.Load()
		if i := slices.IndexFunc(route.Replicas, func(one *pb.RouteReplica) bool { return one.GetNodeId() == id }); i >= 0 {
			leader = route.Replicas[i]
		}
	}
	if leader != nil {
		if live := r.live(leader); live.node != nil {
			return live
		}
		if r.Pool.Get(leader.GetAddress()).Standing() == connection.Beyond {
			if detour := r.detour(); detour.node != nil {
				return detour
			}
		}
	}
	if len(route.Replicas) == 0 {
		return r.detour()
	}
	first := r.turn % len(route.Replicas)
	inTurn := slices.Concat(route.Replicas[first:], route.Replicas[:first])
	for _, voters := range []bool{true, false} {
		for _, replica := range inTurn {
			if replica.GetVoter() != voters {
				continue
			}
			if live := r.live(replica); live.node != nil {
				return live
			}
		}
	}
	if detour := r.detour(); detour.node != nil {
		return detour
	}
	for _, replica := range slices.Insert(inTurn, 0, leader) {
		if replica != nil && replica.GetAddress() != r.avoid {
			return r.direct(replica)
		}
	}
	return r.direct(route.Replicas[0])
}

func (r *request) direct(replica *pb.RouteReplica) choice {
	return choice{node: r.Pool.Get(replica.GetAddress()), replica: replica.GetNodeId()}
}

// live is the replica, unless something speaks against it.
func (r *request) live(replica *pb.RouteReplica) choice {
	if replica.GetAddress() == r.avoid {
		return choice{}
	}
	direct := r.direct(replica)
	switch direct.node.Standing() {
	case connection.Up:
		return direct
	case connection.Untried:
		direct.hasOther = r.detour().node != nil
		return direct
	default:
		return choice{}
	}
}

// detour is a connected node that sends on what it does not serve.
func (r *request) detour() choice {
	for _, node := range r.nodes() {
		if node.Standing() == connection.Up && node.Address != r.avoid {
			return choice{node: node}
		}
	}
	return choice{}
}
