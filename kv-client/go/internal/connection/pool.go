// Package connection keeps one connection to each node, with one Pipeline stream for all requests and one Watch
// stream for all watches.
//
// The pool opens a connection when it is first needed, at most one to a node at a time. Every goroutine of the client
// belongs to the pool, and ends with it.
package connection

import (
	"context"
	"crypto/tls"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"example.com/kv/internal/circuit"
	"example.com/kv/internal/fault"
	"example.com/kv/internal/timeouts"
)

const (
	// Patience is more than connecting takes between neighbours. What takes longer is waited for only if nobody else
	// can be asked.
	Patience = 200 * time.Millisecond
	// A shard whose leader fails has another one within takeover.
	takeover = 2 * time.Second
	// A refusal comes within refusal. What fails later may have run out of time.
	refusal = time.Second
)

// Options are how nodes are connected to.
type Options struct {
	// ConnectTimeout is the most time to connect and be answered once.
	ConnectTimeout time.Duration
	// Compression asks nodes to compress large responses.
	Compression bool
	// A node that is waited for is asked for a sign of life after PingAfter of silence, and has PingTimeout to give one.
	PingAfter, PingTimeout time.Duration
	TLS                    *tls.Config
	Credentials            *Credentials
}

// Exposes tells whether others could read the credentials on their way to this address.
func (o *Options) Exposes(address string) bool {
	return o.Credentials != nil && o.TLS == nil && !isHere(address)
}

// Pool has the nodes by their addresses.
type Pool struct {
	options Options
	ctx     context.Context
	stop    context.CancelFunc
	tasks   sync.WaitGroup
	// watchBytes is the memory of all unread changes.
	watchBytes atomic.Int64

	mu    sync.RWMutex
	nodes map[string]*Node
}

// NewPool connects to nothing yet.
func NewPool(options Options) *Pool {
	ctx, stop := context.WithCancel(context.Background())
	if source := options.Credentials.tokenSource(); source != nil {
		source.life = ctx
	}
	return &Pool{options: options, ctx: ctx, stop: stop, nodes: map[string]*Node{}}
}

// AwaitToken waits for the first token of a token file or provider. It must succeed before any node is asked.
func (p *Pool) AwaitToken(ctx context.Context, deadline time.Time) *fault.Fault {
	if source := p.options.Credentials.tokenSource(); source != nil {
		return source.awaitFirst(ctx, deadline)
	}
	return nil
}

// Go runs a task that has to end soon after its context does; false if the pool is closed.
func (p *Pool) Go(task func(context.Context)) bool {
	p.mu.RLock()
	defer p.mu.RUnlock()
	if p.ctx.Err() != nil {
		return false
	}
	p.tasks.Go(func() { task(p.ctx) })
	return true
}

// Context ends when the pool is closed.
func (p *Pool) Context() context.Context {
	return p.ctx
}

// Close fails what is in flight, and waits until all tasks have ended.
func (p *Pool) Close() {
	p.mu.Lock()
	p.stop()
	p.mu.Unlock()
	p.tasks.Wait()
}

// Sleep waits so long, unless the context ends or the pool is closed before.
func (p *Pool) Sleep(ctx context.Context, pause time.Duration) {
	if pause <= 0 {
		return
	}
	select {
	case <-time.After(pause):
	case <-ctx.Done():
	case <-p.ctx.Done():
	}
}

// Get gives the node at an address.
func (p *Pool) Get(address string) *Node {
	p.mu.RLock()
	node := p.nodes[address]
	p.mu.RUnlock()
	if node != nil {
		return node
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.nodes[address] == nil {
		p.nodes[address] = &Node{Address: address, pool: p}
	}
	return p.nodes[address]
}

// Standing is how a node can be asked from here.
type Standing int

const (
	// Up is connected.
	Up Standing = iota
	// Untried was not waited for long yet.
	Untried
	// Failed answered until a moment ago, so whoever takes over for it can be reached as well.
	Failed
	// Beyond was never reached, or not for long. Other nodes may reach it.
	Beyond
)

// Node is whoever answers at one address.
type Node struct {
	Address string
	pool    *Pool

	mu      sync.Mutex
	circuit circuit.Circuit
	// At most one of link and connecting is set.
	link       *Link
	connecting *connecting
	// grownTimeout replaces the connect timeout after failed attempts; zero after a successful one.
	grownTimeout time.Duration
	// reached is when it was last known to answer, and trouble why it does not.
	reached time.Time
	trouble string
	refuses bool
	// rejected is the last answer of another cluster's node, and rejection the trouble that it caused.
	rejected  *fault.Fault
	rejection string
}

type connecting struct {
	since time.Time
	// Once done is closed, one of link and fault is set.
	done  chan struct{}
	link  *Link
	fault *fault.Fault
}

// Standing also begins a probe where one is due, so that a node which nobody asks any more is found alive again.
func (n *Node) Standing() Standing {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.noteFailure()
	switch {
	case n.link != nil:
		return Up
	case n.circuit.IsOpen():
		if n.circuit.Admit(time.Now()) == circuit.Probe {
			n.connect()
		}
	case n.connecting == nil || time.Since(n.connecting.since) < Patience:
		return Untried
	}
	if time.Since(n.reached) < takeover {
		return Failed
	}
	return Beyond
}

// IsAvailable tells whether a call would be tried now.
func (n *Node) IsAvailable() bool {
	n.Standing()
	n.mu.Lock()
	defer n.mu.Unlock()
	return !n.circuit.IsOpen()
}

// Silence says why nothing was heard of the node.
func (n *Node) Silence() *fault.Fault {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.trouble == "" {
		return fault.Late(n.Address, false)
	}
	return fault.NotReached(n.Address, n.trouble)
}

// Refuses tells whether the last attempt to connect was turned down, rather than running out of time or succeeding.
func (n *Node) Refuses() bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.refuses
}

// WithoutStrangers makes a node of another cluster at this address as good as none.
func (n *Node) WithoutStrangers(f *fault.Fault) *fault.Fault {
	if f.Reason != fault.ClusterMismatch {
		return f
	}
	why := "the node belongs to another cluster: " + f.Message
	n.mu.Lock()
	defer n.mu.Unlock()
	n.refuses = true
	n.rejected, n.rejection = f, why
	if n.link != nil {
		n.link.end(true, why)
	}
	return fault.NotReached(n.Address, why)
}

// Mismatch returns the CLUSTER_MISMATCH fault if the node is unavailable because it belongs to another cluster, or nil.
func (n *Node) Mismatch() *fault.Fault {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.noteFailure()
	if n.trouble != n.rejection {
		return nil
	}
	return n.rejected
}

// Untrusted returns the fault for a watch if the last attempt to connect met a certificate from an unknown CA, or nil.
func (n *Node) Untrusted() *fault.Fault {
	n.mu.Lock()
	defer n.mu.Unlock()
	return fault.Untrusted(n.Address, n.trouble)
}

// Link gives the open connection, and waits for one until the deadline if the circuit allows.
func (n *Node) Link(ctx context.Context, deadline time.Time) (*Link, *fault.Fault) {
	link, attempt, f := n.acquire()
	if attempt == nil {
		return link, f
	}
	select {
	case <-attempt.done:
		return attempt.link, attempt.fault
	case <-ctx.Done():
	case <-time.After(time.Until(deadline)):
	}
	return nil, fault.Late(n.Address, false)
}

// acquire gives one of the three.
func (n *Node) acquire() (*Link, *connecting, *fault.Fault) {
	if n.pool.ctx.Err() != nil {
		return nil, nil, fault.ErrClosed
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	n.noteFailure()
	if n.link != nil {
		switch ended := n.link.ended.Load(); {
		case ended != nil:
			n.link, n.reached = nil, ended.at
		case n.link.isOutdated():
			n.link.retired.Store(true)
			n.link, n.reached = nil, time.Now()
		default:
			return n.link, nil, nil
		}
	}
	if n.connecting == nil && n.circuit.Admit(time.Now()) != circuit.Refused && !n.connect() {
		return nil, nil, fault.ErrClosed
	}
	if n.circuit.IsOpen() {
		return nil, nil, &fault.Fault{Silence: fault.CircuitOpen, Message: fault.NotReached(n.Address, n.trouble).Message}
	}
	return nil, n.connecting, nil
}

// noteFailure opens the circuit if the link has broken. One that ended in order stays until it is needed again: nothing
// speaks against its node.
func (n *Node) noteFailure() {
	if n.link == nil {
		return
	}
	if ended := n.link.ended.Load(); ended != nil && ended.failed {
		n.link, n.reached, n.trouble = nil, ended.at, ended.why
		n.circuit.Failed(ended.at, rand.Float64())
	}
}

// connect begins a task that connects, tells all who wait, and serves the link to its end.
func (n *Node) connect() bool {
	attempt := &connecting{since: time.Now(), done: make(chan struct{})}
	timeout := max(n.grownTimeout, n.pool.options.ConnectTimeout)
	begun := n.pool.Go(func(ctx context.Context) {
		link, err := open(ctx, n.Address, &n.pool.options, &n.pool.watchBytes, timeout)
		n.mu.Lock()
		n.refuses = err != nil && time.Since(attempt.since) < min(refusal, n.pool.options.ConnectTimeout)
		if err == nil {
			n.circuit.Succeeded()
			n.link, n.reached, n.trouble = link, time.Now(), ""
			attempt.link, n.grownTimeout = link, 0
		} else {
			n.circuit.Failed(time.Now(), rand.Float64())
			n.trouble, n.grownTimeout = err.Error(), timeouts.NextSetup(timeout, time.Since(attempt.since))
			attempt.fault = fault.NotReached(n.Address, n.trouble)
		}
		n.connecting = nil
		n.mu.Unlock()
		close(attempt.done)
		if err == nil {
			link.serve()
		}
	})
	if begun {
		n.connecting = attempt
	}
	return begun
}
