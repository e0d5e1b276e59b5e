// Binds an operation of several requests to one keyspace, which other requests find again by its name.

package execute

import (
	"context"
	"fmt"

	"example.com/kv/internal/fault"
	"example.com/kv/internal/pb"
	"example.com/kv/internal/routes"
)

// Bind returns a scope whose requests fail once a later keyspace than that of the cached routes has the name.
func (s *Scope) Bind(ctx context.Context) (*Scope, *Failure) {
	known, failure := s.Routes(ctx)
	if failure != nil {
		return nil, failure
	}
	bound := *s
	bound.boundTo = known
	return &bound, nil
}

// identity returns the header field of a bound request, or nil. Older nodes report no generation.
func (s *Scope) identity() *pb.KeyspaceIdentity {
	if s.boundTo == nil || s.boundTo.Generation == nil {
		return nil
	}
	return &pb.KeyspaceIdentity{Id: s.boundTo.Layout.Keyspace, Generation: *s.boundTo.Generation}
}

// checkNotReplaced fails if the routes are of a later keyspace than the request's, which could then only time out.
func (r *request) checkNotReplaced(known *routes.Routes) *fault.Fault {
	// An encoded key begins with the id of its keyspace, and ids increase.
	isKeyOutdated := r.target.Encoded && r.target.Key < known.Layout.Whole().Start
	if isKeyOutdated || r.boundTo != nil && known.Replaces(r.boundTo) {
		return &fault.Fault{Reason: fault.Refused, Message: fmt.Sprintf("keyspace %q was deleted and created again, or recovered", r.Name)}
	}
	return nil
}

// IsRecreated reports whether the cached routes are of a later keyspace than the one with this id.
func (s *Scope) IsRecreated(keyspace uint32) bool {
	return s.routes.Load().Layout.Keyspace > keyspace
}

// Refresh tries once to replace the cached routes.
func (s *Scope) Refresh(ctx context.Context) {
	// After a failure, the cached routes stay in use.
	_, _ = s.refresh(ctx, within(s.Deadline(ctx), s.options.AttemptTimeout))
}
