// Caches the routing table of one keyspace, which is fetched on demand and corrected by route hints. Concurrent callers
// share one fetch.

package execute

import (
	"context"
	"math/rand/v2"
	"slices"
	"sync"
	"time"
	"unicode/utf8"

	"example.com/kv/internal/connection"
	"example.com/kv/internal/fault"
	"example.com/kv/internal/pb"
	"example.com/kv/internal/routes"
	"example.com/kv/internal/timeouts"
)

const (
	// nodeTimeout is what one node gets to list routes before the next is asked.
	nodeTimeout = time.Second
	// A fetch has this many node timeouts, beside the time to connect. Callers with a later deadline begin another.
	nodeTimeoutsPerFetch = 2
	// Once one endpoint has answered, the others get grace to say that they are of the same cluster.
	grace = 200 * time.Millisecond
	// lookupInterval is the pause between two lookups of the successors of a silent leader.
	lookupInterval = 40 * time.Millisecond
	// Later attempts never leave a silent leader early, so that a replica with a wrong view cannot starve a slow request.
	checkedAttemptsMax = 2
)

type fetch struct {
	done  chan struct{}
	fault *fault.Fault
}

// known gives the routes, and fetches them if there are none.
func (s *Scope) known(ctx context.Context, deadline time.Time) (*routes.Routes, *fault.Fault) {
	if known := s.routes.Load(); known != nil {
		return known, nil
	}
	return s.refresh(ctx, deadline)
}

// refresh fetches them again, or joins a fetch that is under way.
func (s *Scope) refresh(ctx context.Context, deadline time.Time) (*routes.Routes, *fault.Fault) {
	// No node is asked before there are routes, so every first request passes here.
	if f := s.Pool.AwaitToken(ctx, deadline); f != nil {
		return nil, f
	}
	current := s.join()
	if current == nil {
		return nil, fault.ErrClosed
	}
	select {
	case <-current.done:
		return s.routes.Load(), current.fault
	case <-ctx.Done():
	case <-time.After(time.Until(deadline)):
	}
	var silent troubles
	for _, address := range s.options.Endpoints {
		silent.note(address, s.Pool.Get(address).Silence())
	}
	return nil, silent.tell()
}

// join gives nil if the client is closed. The fetch has no caller's context, since the first may leave before the others.
func (s *Scope) join() *fetch {
	s.changing.Lock()
	defer s.changing.Unlock()
	if s.fetching != nil {
		return s.fetching
	}
	begun := &fetch{done: make(chan struct{})}
	began, timeout := time.Now(), max(s.grownNodeTimeout, nodeTimeout)
	if s.Pool.Go(func(ctx context.Context) {
		ctx, cancel := context.WithTimeout(ctx, s.options.ConnectTimeout+nodeTimeoutsPerFetch*timeout)
		defer cancel()
		answer, f := s.fetch(ctx, timeout)
		s.changing.Lock()
		defer s.changing.Unlock()
		s.grownNodeTimeout = timeouts.NextSetup(timeout, time.Since(began))
		if f == nil {
			s.grownNodeTimeout = 0
			var fetched *routes.Routes
			if fetched, f = routes.New(answer, s.routes.Load()); f == nil {
				s.routes.Store(fetched)
			}
		}
		begun.fault, s.fetching = f, nil
		close(begun.done)
	}) {
		s.fetching = begun
	}
	return s.fetching
}

// merge takes over what a node said.
func (s *Scope) merge(hint *pb.RouteHint) {
	s.changing.Lock()
	defer s.changing.Unlock()
	if known := s.routes.Load(); known != nil {
		s.routes.Store(known.Merge(hint))
	}
}

// leaderCheck returns the check that ends an attempt early if asked is the shard's leader, falls silent and is replaced.
func (s *Scope) leaderCheck(route *routes.Route, asked uint64, attempt int) func() bool {
	if attempt > checkedAttemptsMax || asked == 0 || route.Leader.Load() != asked {
		return nil
	}
	return func() bool { return s.hasSuccessor(route.Range.Start, asked) }
}

// hasSuccessor reports whether the shard is known to have another leader. If not, it asks a replica in the background.
func (s *Scope) hasSuccessor(position string, silent uint64) bool {
	route := s.routes.Load().At(position)
	if route == nil {
		return false
	}
	if isSuccessor(route.Leader.Load(), silent) {
		return true
	}
	others := slices.DeleteFunc(slices.Clone(route.Replicas), func(one *pb.RouteReplica) bool { return one.GetNodeId() == silent })
	if len(others) > 0 && !s.isLookingUp.Swap(true) {
		s.Pool.Go(func(ctx context.Context) { s.lookUp(ctx, others[rand.N(len(others))].GetAddress(), silent) })
	}
	return false
}

// lookUp asks a node for the successors of silent. Its view of other leaders may be older than ours.
func (s *Scope) lookUp(ctx context.Context, address string, silent uint64) {
	defer s.isLookingUp.Store(false)
	// After a failure the answer is empty, and the next check asks again.
	answer, _ := s.listRoutes(ctx, s.Pool.Get(address), time.Now().Add(nodeTimeout))
	for _, listed := range answer.GetShards() {
		route := s.routes.Load().At(string(listed.GetStart()))
		if route != nil && route.Shard == listed.GetShardId() &&
			isSuccessor(listed.GetLeaderNodeId(), silent) && !isSuccessor(route.Leader.Load(), silent) {
			route.Leader.Store(listed.GetLeaderNodeId())
		}
	}
	s.Pool.Sleep(ctx, lookupInterval)
}

func isSuccessor(leader, silent uint64) bool {
	return leader != 0 && leader != silent
}

// checkName spares the transport a name that it cannot encode, which would look like a broken connection.
func (s *Scope) checkName() *fault.Fault {
	if !utf8.ValidString(s.Name) {
		return fault.Invalid("keyspace", "%q is not valid UTF-8", s.Name)
	}
	return nil
}

// fetch asks one node after the other, each with this timeout.
func (s *Scope) fetch(ctx context.Context, timeout time.Duration) (*pb.ListRoutesResponse, *fault.Fault) {
	if f := s.checkName(); f != nil {
		return nil, f
	}
	if s.Cluster() == "" {
		return s.meet(ctx)
	}
	var failed troubles
	nodes, strangers := s.nodes(), 0
	for i, node := range nodes {
		deadline, _ := ctx.Deadline()
		if i+1 < len(nodes) {
			deadline = within(deadline, timeout)
		}
		answer, f := s.listRoutes(ctx, node, deadline)
		if f == nil {
			f = s.checkCluster(answer.GetClusterId())
		}
		if f == nil {
			s.noteAnswered(node)
			return answer, nil
		}
		if f.Reason == fault.ClusterMismatch {
			if strangers++; strangers == len(nodes) {
				// This client was told the wrong cluster.
				return nil, f
			}
		}
		failed.note(node.Address, node.WithoutStrangers(f))
		if ctx.Err() != nil {
			break
		}
	}
	return nil, failed.tell()
}

// meet asks all endpoints at once, and learns the cluster from them. Those of two clusters are refused: the first answer
// would decide where writes go.
func (s *Scope) meet(ctx context.Context) (*pb.ListRoutesResponse, *fault.Fault) {
	deadline, _ := ctx.Deadline()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	enough := time.AfterFunc(time.Until(deadline), cancel)
	defer enough.Stop()
	endpoints := s.options.Endpoints
	answers, faults := make([]*pb.ListRoutesResponse, len(endpoints)), make([]*fault.Fault, len(endpoints))
	var asking sync.WaitGroup
	var first sync.Once
	for i, address := range endpoints {
		asking.Go(func() {
			if answers[i], faults[i] = s.listRoutes(ctx, s.Pool.Get(address), deadline); faults[i] == nil {
				first.Do(func() { enough.Reset(grace) })
			}
		})
	}
	asking.Wait()
	var failed troubles
	found := -1
	for i, answer := range answers {
		switch {
		case answer == nil:
			failed.note(endpoints[i], faults[i])
		case found < 0:
			found = i
		case answer.GetClusterId() != answers[found].GetClusterId():
			const why = "%s belongs to cluster %s and %s to cluster %s: remove one of them, or set the cluster id"
			return nil, fault.Invalid("endpoints", why, endpoints[found], answers[found].GetClusterId(), endpoints[i], answer.GetClusterId())
		}
	}
	if found < 0 {
		return nil, failed.tell()
	}
	s.answered.Store(int64(found))
	return answers[found], s.checkCluster(answers[found].GetClusterId())
}

func (s *Scope) listRoutes(ctx context.Context, node *connection.Node, deadline time.Time) (*pb.ListRoutesResponse, *fault.Fault) {
	link, f := node.Link(ctx, deadline)
	if f != nil {
		return nil, f
	}
	return s.listRoutesOver(ctx, link, deadline)
}

func (s *Scope) listRoutesOver(ctx context.Context, link *connection.Link, deadline time.Time) (*pb.ListRoutesResponse, *fault.Fault) {
	ctx, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()
	header := &pb.RequestHeader{ClusterId: s.Cluster(), Keyspace: s.Name, TimeoutMs: connection.TimeoutMs(deadline)}
	answer := new(pb.ListRoutesResponse)
	if f := link.Invoke(ctx, pb.MethodListRoutes, &pb.ListRoutesRequest{Header: header}, answer); f != nil {
		return nil, f
	}
	return answer, nil
}
