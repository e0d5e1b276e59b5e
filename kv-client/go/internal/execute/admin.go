// Calls the admin service on any node, with retries.
//
// Invariants: a request goes only to a node of the client's cluster; a change whose outcome is unknown is resent only if
// it is idempotent.

package execute

import (
	"context"
	"time"

	"example.com/kv/internal/connection"
	"example.com/kv/internal/fault"
	"example.com/kv/internal/retry"
	"example.com/kv/internal/timeouts"
	"google.golang.org/protobuf/proto"
)

const pollInterval = 20 * time.Millisecond

// Effect decides whether an admin request may be resent after an unknown outcome.
type Effect int

// A request changes nothing, makes a change that is safe to repeat, or makes one that must not be repeated.
const (
	NoChange Effect = iota
	IdempotentChange
	Change
)

// AdminCall sends the requests of one call of the public API, which share a deadline and an outcome.
type AdminCall struct {
	course
	scope *Scope
}

// NewAdminCall starts the call's timeout.
func (s *Scope) NewAdminCall(ctx context.Context) *AdminCall {
	return &AdminCall{s.newCourse(ctx), s}
}

// Send fills in the response, or returns why it could not.
func (c *AdminCall) Send(ctx context.Context, method string, request, response proto.Message, effect Effect) *Failure {
	var untried []*connection.Node
	timeout := c.scope.options.AttemptTimeout
	for c.attempts = 0; ; untried = untried[1:] {
		if failure := c.over(ctx, c.scope.Core); failure != nil {
			return failure
		}
		c.attempts++
		if len(untried) == 0 {
			untried = c.scope.nodes()
		}
		node, began, deadline := untried[0], time.Now(), within(c.deadline, timeout)
		link, f := c.connect(ctx, node, deadline)
		var mayBeApplied bool
		if f == nil {
			// A change may be slow, so it gets all the time. Another node can serve a read.
			if effect != NoChange {
				deadline = c.deadline
			}
			attempt, cancel := context.WithDeadline(ctx, deadline)
			f = link.Invoke(attempt, method, request, response)
			cancel()
			mayBeApplied = effect != NoChange && (f == nil || f.MayBeApplied)
		}
		c.mayBeApplied = c.mayBeApplied || mayBeApplied
		if f == nil {
			c.scope.noteAnswered(node)
			if mayBeApplied {
				c.troubles.note("", fault.NotYet("the change was accepted, but is not complete yet"))
			}
			return nil
		}
		timeout = timeouts.Next(timeout, time.Since(began))
		c.troubles.note(node.Address, f)
		if failure := c.prepareRetry(ctx, f, !mayBeApplied || effect != Change); failure != nil {
			return failure
		}
	}
}

// connect returns a connection to a node that belongs to the client's cluster.
func (c *AdminCall) connect(ctx context.Context, node *connection.Node, deadline time.Time) (*connection.Link, *fault.Fault) {
	s := c.scope
	if f := s.checkName(); f != nil {
		return nil, f
	}
	if f := s.Pool.AwaitToken(ctx, deadline); f != nil {
		return nil, f
	}
	if s.Cluster() == "" {
		// The first fetch of routes learns the cluster id, and refuses endpoints of several clusters.
		if _, f := s.refresh(ctx, deadline); f != nil && (f.Silence != fault.Answered || f.Reason == fault.InvalidRequest) {
			return nil, f
		}
	}
	link, f := node.Link(ctx, deadline)
	if f != nil {
		return nil, f
	}
	// Admin requests carry no cluster id, so a request that does carry one checks the node first.
	if _, f := s.listRoutesOver(ctx, link, deadline); f != nil && (f.Silence != fault.Answered || f.Reason == fault.ClusterMismatch) {
		return nil, node.WithoutStrangers(f)
	}
	return link, nil
}

// prepareRetry waits until the next attempt is due, or returns why there is none.
func (c *AdminCall) prepareRetry(ctx context.Context, f *fault.Fault, mayResend bool) *Failure {
	if failure := c.over(ctx, c.scope.Core); failure != nil {
		return failure
	}
	decision := retry.Decide(f, retry.Attempt{Number: c.attempts, Remaining: time.Until(c.deadline), Budget: true})
	switch {
	case decision.Step == retry.Fail:
		return c.failed(f)
	case decision.Step == retry.TooLate:
		return c.late()
	case !mayResend:
		return c.Fail(fault.OutcomeUnknown, f.Message+"; list the keyspaces to see whether the change was made")
	}
	c.scope.Pool.Sleep(ctx, min(decision.Pause(), time.Until(c.deadline)))
	return nil
}

// Pause waits before the next poll. If the time runs out, the failure says why the call was waiting.
func (c *AdminCall) Pause(ctx context.Context, why string) *Failure {
	c.troubles.note("", fault.NotYet(why))
	c.scope.Pool.Sleep(ctx, min(pollInterval, time.Until(c.deadline)))
	return c.over(ctx, c.scope.Core)
}

// Fail returns a failure with the outcome of all requests so far.
func (c *AdminCall) Fail(reason, message string) *Failure {
	return c.failed(&fault.Fault{Reason: reason, Message: message})
}

// RefreshRoutes fetches the routes of a keyspace again if any are cached.
func (c *AdminCall) RefreshRoutes(ctx context.Context, keyspace *Scope) {
	if keyspace.routes.Load() != nil {
		// After a failure, the next request that is misrouted fetches them.
		_, _ = keyspace.refresh(ctx, c.deadline)
	}
}
