// Package routes holds the routing table of a keyspace: each shard's range, epoch, leader and addresses.
//
// Invariants: routes are sorted and disjoint; a route is never replaced by one with a lower epoch. Only a route's
// leader is mutable. Package execute fetches the routes.
package routes

import (
	"fmt"
	"slices"
	"sort"
	"strings"
	"sync/atomic"

	"example.com/kv/internal/fault"
	"example.com/kv/internal/keys"
	"example.com/kv/internal/pb"
	"example.com/kv/internal/session"
	"google.golang.org/grpc/codes"
)

// Route is where one shard is served.
type Route struct {
	Shard, Epoch uint64
	Range        keys.Range
	Replicas     []*pb.RouteReplica
	Lane         *session.Lane
	// Leader is a node's id, or 0 if it is not known.
	Leader atomic.Uint64
}

// Routes are those of one keyspace at one moment.
type Routes struct {
	Layout keys.Layout
	// Generation is nil if the node is too old to report it.
	Generation *uint64
	Shards     []*Route
}

// Replaces reports whether the keyspace was recreated or recovered since the earlier routes were listed.
func (r *Routes) Replaces(earlier *Routes) bool {
	isLaterGeneration := r.Generation != nil && earlier.Generation != nil && *r.Generation > *earlier.Generation
	return r.Layout.Keyspace > earlier.Layout.Keyspace || isLaterGeneration
}

// New reads a node's answer. The lanes of previous, which may be nil, go on, and so do its routes where that node is
// behind.
func New(answer *pb.ListRoutesResponse, previous *Routes) (*Routes, *fault.Fault) {
	known := map[uint64]*Route{}
	if previous != nil {
		for _, route := range previous.Shards {
			known[route.Shard] = route
		}
	}
	var received, newer []*Route
	for _, shard := range answer.GetShards() {
		before := known[shard.GetShardId()]
		received = append(received, newRoute(shard, before))
		if before != nil && before.Epoch > shard.GetEpoch() {
			newer = append(newer, before)
		}
	}
	inOrder(received)
	for i, route := range received {
		if route.Range.IsEmpty() || i > 0 && received[i-1].Range.Overlaps(route.Range) {
			message := fmt.Sprintf("the routes of keyspace %q are damaged at shard %d", answer.GetKeyspace(), route.Shard)
			return nil, &fault.Fault{Code: codes.DataLoss, Message: message}
		}
	}
	if len(newer) > 0 {
		// The previous routes fill the gaps that newer routes leave in the received ones.
		for _, route := range slices.Concat(received, previous.Shards) {
			if !slices.ContainsFunc(newer, route.collides) {
				newer = append(newer, route)
			}
		}
		received = inOrder(newer)
	}
	return &Routes{keys.Layout{Keyspace: answer.GetKeyspaceId(), Hashed: answer.GetHashed()}, answer.Generation, received}, nil
}

func newRoute(received *pb.ShardRoute, before *Route) *Route {
	route := &Route{Shard: received.GetShardId(), Epoch: received.GetEpoch(), Replicas: received.GetReplicas(), Lane: new(session.Lane)}
	route.Range = keys.Range{Start: string(received.GetStart()), End: string(received.GetEnd())}
	route.Leader.Store(received.GetLeaderNodeId())
	if before != nil {
		route.Lane = before.Lane
	}
	return route
}

func (r *Route) collides(other *Route) bool {
	return r.Shard == other.Shard || r.Range.Overlaps(other.Range)
}

func inOrder(shards []*Route) []*Route {
	slices.SortFunc(shards, func(a, b *Route) int { return strings.Compare(a.Range.Start, b.Range.Start) })
	return shards
}

// Of finds the shard of a user's key; nil in a hole.
func (r *Routes) Of(key string) *Route {
	return r.At(r.Layout.Encode(key))
}

// At finds the shard of an encoded key; nil in a hole.
func (r *Routes) At(encoded string) *Route {
	after := sort.Search(len(r.Shards), func(i int) bool { return r.Shards[i].Range.Start > encoded })
	if after == 0 || !r.Shards[after-1].Range.Contains(encoded) {
		return nil
	}
	return r.Shards[after-1]
}

// Merge gives the routes after what a node said. Those that overlap a newer one go, and a hole that this leaves has the
// next request there fetch all routes.
func (r *Routes) Merge(hint *pb.RouteHint) *Routes {
	r = r.mergeOne(hint.GetShard())
	for _, received := range hint.GetCurrent() {
		r = r.mergeOne(received)
	}
	return r
}

func (r *Routes) mergeOne(received *pb.ShardRoute) *Routes {
	if received == nil || received.GetKeyspaceId() != r.Layout.Keyspace {
		return r
	}
	var known *Route
	if i := slices.IndexFunc(r.Shards, func(route *Route) bool { return route.Shard == received.GetShardId() }); i >= 0 {
		known = r.Shards[i]
	}
	if known != nil && known.Epoch > received.GetEpoch() {
		return r
	}
	// A node's address can change within an epoch.
	sameAddress := func(a, b *pb.RouteReplica) bool { return a.GetAddress() == b.GetAddress() }
	if known != nil && known.Epoch == received.GetEpoch() && slices.EqualFunc(known.Replicas, received.GetReplicas(), sameAddress) {
		known.Leader.Store(received.GetLeaderNodeId())
		return r
	}
	route := newRoute(received, known)
	if route.Range.IsEmpty() {
		return r
	}
	others := slices.DeleteFunc(slices.Clone(r.Shards), route.collides)
	return &Routes{r.Layout, r.Generation, inOrder(append(others, route))}
}
