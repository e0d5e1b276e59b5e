// What a caller sees of a failure.

package kv

import (
	"context"
	"errors"

	"example.com/kv/internal/execute"
	"example.com/kv/internal/fault"
)

// Error is why a call failed for good. [errors.Is] matches it with its [Reason], and with [context.DeadlineExceeded] or
// [context.Canceled] where that is what happened.
type Error struct {
	// Reason is empty if the answer was of something in between, such as a proxy.
	Reason Reason
	// Outcome is what became of the write, over all attempts. That of a read is always NotApplied.
	Outcome Outcome
	// Attempts is how often it was tried.
	Attempts int
	// Fields are those of the request that are at fault, with ErrInvalidRequest.
	Fields []string
	// Message is for people.
	Message string
}

// Error is the message, with a warning if the write may have been applied.
func (e *Error) Error() string {
	if e.Outcome == Unknown {
		return "kv: " + e.Message + " (the write may have been applied)"
	}
	return "kv: " + e.Message
}

// Is is for [errors.Is].
func (e *Error) Is(target error) bool {
	switch target {
	case context.DeadlineExceeded:
		return e.Reason == ErrDeadlineExceeded
	case context.Canceled:
		return e.Reason == ErrCancelled
	default:
		return target == e.Reason
	}
}

// Outcome is what became of a write that failed.
type Outcome string

const (
	// NotApplied is a write that was not applied and never will be.
	NotApplied Outcome = "NOT_APPLIED"
	// Unknown is a write that may be applied, now or later, but not twice.
	Unknown Outcome = "UNKNOWN"
)

// Reason is what happened, in a word that the clients of all languages share. Nodes have more of them than are named
// here; docs/clients.md lists all.
type Reason string

// Error is the word.
func (r Reason) Error() string {
	return string(r)
}

// The reasons that the client gives by itself.
const (
	// ErrDeadlineExceeded says that the time is up, or too short for another attempt.
	ErrDeadlineExceeded Reason = fault.DeadlineExceeded
	// ErrCancelled says that the context was cancelled.
	ErrCancelled Reason = fault.Cancelled
	// ErrUnreachable says that Connect found no node, or that a watch found only servers of an unknown CA.
	ErrUnreachable Reason = fault.NoNode
	// ErrClosed says that the client, the watcher or the run of a transaction has ended.
	ErrClosed Reason = fault.ClientClosed
	// ErrLockHeld says that others held a lock for all the time of WaitAtMost.
	ErrLockHeld Reason = "LOCK_HELD"
)

// The reasons of nodes that reach callers most often. No further attempt helps with them.
const (
	ErrInvalidRequest      Reason = fault.InvalidRequest
	ErrKeyspaceNotFound    Reason = fault.KeyspaceNotFound
	ErrKeyspaceClosed      Reason = "KEYSPACE_CLOSED"
	ErrNotFound            Reason = "NOT_FOUND"
	ErrClusterMismatch     Reason = fault.ClusterMismatch
	ErrUnauthenticated     Reason = fault.Unauthenticated
	ErrPermissionDenied    Reason = "PERMISSION_DENIED"
	ErrSessionStale        Reason = "SESSION_STALE"
	ErrSnapshotUnavailable Reason = "SNAPSHOT_UNAVAILABLE"
	ErrPositionCollected   Reason = "POSITION_COLLECTED"
	ErrInternal            Reason = fault.Internal
)

// errCrossShard is of a read of keys that a split has parted, which is planned anew.
const errCrossShard Reason = fault.CrossShard

func failed(failure *execute.Failure) error {
	err := &Error{Reason(failure.Reason), NotApplied, failure.Attempts, failure.Fields, failure.Message}
	if failure.MayBeApplied {
		err.Outcome = Unknown
	}
	return err
}

// foreseen is what the client says without asking a node.
func foreseen(reason Reason, message string) error {
	return &Error{Reason: reason, Outcome: NotApplied, Message: message}
}

func refused(f *fault.Fault) error {
	return &Error{Reason: Reason(f.Reason), Outcome: NotApplied, Fields: f.Fields, Message: f.Message}
}

func invalid(field, format string, arguments ...any) error {
	return refused(fault.Invalid(field, format, arguments...))
}

func unexpected(kind execute.Kind) error {
	const message = "the node's reply holds no response to this request"
	return failed(&execute.Failure{Reason: fault.Internal, Message: message, MayBeApplied: kind == execute.Write, Attempts: 1})
}

// harmless is the same error, of a call that has changed nothing that its caller would see.
func harmless(err error) error {
	if known, ok := errors.AsType[*Error](err); ok {
		known.Outcome = NotApplied
	}
	return err
}
