// Shared client state: Core for the whole client, and Scope for one keyspace.

package execute

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"example.com/kv/internal/budget"
	"example.com/kv/internal/connection"
	"example.com/kv/internal/fault"
	"example.com/kv/internal/pb"
	"example.com/kv/internal/routes"
	"example.com/kv/internal/session"
)

const (
	// DefaultKeyspace is the one that every cluster has.
	DefaultKeyspace = "default"
	// timeoutMax is the most time of a request, and so the longest that a write is sent again. A shard may forget a
	// session after two minutes. The other minute is for the last attempt, on which a node works for at most that long.
	timeoutMax = time.Minute
	// keyspacesMax are kept by name, so that asking for one again finds its routes.
	keyspacesMax = 1024
)

// Options are those of a client.
type Options struct {
	connection.Options
	Endpoints []string
	// Timeout is that of a request without a deadline, and AttemptTimeout what a node costs that neither answers nor
	// breaks the connection.
	Timeout, AttemptTimeout time.Duration
	// Cluster is empty if the first answer is to tell.
	Cluster string
	Logger  *slog.Logger
	Hooks   []Hook
	// WallClock replaces time.Now in tests that imitate a suspended machine.
	WallClock func() time.Time
}

// Hook is called before a request's first attempt. It returns the trace context to send, if any, and a function to call
// after the last attempt.
type Hook func(ctx context.Context, operation, keyspace string) (*pb.TraceContext, func(attempts int, failure *Failure))

// Core is one client.
type Core struct {
	Pool    *connection.Pool
	options Options
	budget  budget.Budget
	// lane is of writes over several shards, or each shard would get to know one for each other.
	lane session.Lane
	// answered is the position of the endpoint that answered last.
	answered atomic.Int64
	cluster  atomic.Pointer[string]
	// seen is the highest timestamp that a node told: what is written from then on gets a later one, in whatever shard.
	seen atomic.Uint64

	mu     sync.Mutex
	scopes map[string]*Scope
}

// Scope is one keyspace of a client.
type Scope struct {
	*Core
	Name string
	*routeCache
	// boundTo has the identity of the only keyspace that requests may reach. If it is nil, they follow the name.
	boundTo *routes.Routes
}

// routeCache is shared by a scope and the scopes that are bound from it.
type routeCache struct {
	routes atomic.Pointer[routes.Routes]
	// changing is held to replace routes, and to begin or end a fetch.
	changing sync.Mutex
	fetching *fetch
	// grownNodeTimeout replaces nodeTimeout after failed fetches; zero after a successful one.
	grownNodeTimeout time.Duration
	// isLookingUp is set during a lookup of the successors of a silent leader.
	isLookingUp atomic.Bool
}

// NewCore connects to nothing yet.
func NewCore(options Options) *Core {
	if options.WallClock == nil {
		options.WallClock = time.Now
	}
	c := &Core{Pool: connection.NewPool(options.Options), options: options, scopes: map[string]*Scope{}}
	if options.Cluster != "" {
		c.cluster.Store(&options.Cluster)
	}
	return c
}

// Keyspace gives one by its name, whether it exists or not.
func (c *Core) Keyspace(name string) *Scope {
	c.mu.Lock()
	defer c.mu.Unlock()
	scope := c.scopes[name]
	if scope == nil {
		scope = &Scope{Core: c, Name: name, routeCache: new(routeCache)}
		if len(c.scopes) < keyspacesMax {
			c.scopes[name] = scope
		}
	}
	return scope
}

// Logger returns the application's logger, or one that discards everything.
func (c *Core) Logger() *slog.Logger {
	return c.options.Logger
}

// Endpoints are the addresses that the client was given.
func (c *Core) Endpoints() []string {
	return c.options.Endpoints
}

// Deadline is when a request that begins now ends.
func (c *Core) Deadline(ctx context.Context) time.Time {
	if deadline, ok := ctx.Deadline(); ok {
		return within(deadline, timeoutMax)
	}
	return time.Now().Add(min(c.options.Timeout, timeoutMax))
}

// within is the deadline, or so long from now if that is sooner.
func within(deadline time.Time, most time.Duration) time.Time {
	return earlier(deadline, time.Now().Add(most))
}

func earlier(one, other time.Time) time.Time {
	if other.Before(one) {
		return other
	}
	return one
}

// Cluster is its id, once a node has told it.
func (c *Core) Cluster() string {
	if id := c.cluster.Load(); id != nil {
		return *id
	}
	return ""
}

// checkCluster takes the first id for that of the client's cluster, and refuses others.
func (c *Core) checkCluster(id string) *fault.Fault {
	if id == "" || c.cluster.CompareAndSwap(nil, &id) || c.Cluster() == id {
		return nil
	}
	message := fmt.Sprintf("this is cluster %s, the request is for cluster %s", id, c.Cluster())
	return &fault.Fault{Reason: fault.ClusterMismatch, Message: message}
}

// NoteSeen notes up to where an answer shows what was committed.
func (c *Core) NoteSeen(timestamp uint64) {
	for seen := c.seen.Load(); timestamp > seen && !c.seen.CompareAndSwap(seen, timestamp); {
		seen = c.seen.Load()
	}
}

func (c *Core) noteAnswered(node *connection.Node) {
	if i := slices.Index(c.options.Endpoints, node.Address); i >= 0 {
		c.answered.Store(int64(i))
	}
}

// nodes are whom to ask for what any node knows: live ones first, beginning with the one that answered last.
func (s *Scope) nodes() []*connection.Node {
	first := s.answered.Load()
	addresses := slices.Concat(s.options.Endpoints[first:], s.options.Endpoints[:first])
	if known := s.routes.Load(); known != nil {
		for _, route := range known.Shards {
			for _, replica := range route.Replicas {
				if !slices.Contains(addresses, replica.GetAddress()) {
					addresses = append(addresses, replica.GetAddress())
				}
			}
		}
	}
	var live, others []*connection.Node
	for _, address := range addresses {
		if node := s.Pool.Get(address); node.IsAvailable() {
			live = append(live, node)
		} else {
			others = append(others, node)
		}
	}
	return append(live, others...)
}

// wireName is the keyspace as requests name it. The default one needs no name, which keeps them short.
func (s *Scope) wireName() string {
	if s.Name == DefaultKeyspace {
		return ""
	}
	return s.Name
}
