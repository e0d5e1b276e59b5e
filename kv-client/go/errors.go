// The error type that callers see, with its reasons and outcomes.

package kv

import (
	"context"
	"errors"

	"example.com/kv/internal/execute"
	"example.com/kv/internal/fault"
)

// Error is the final error of a call, after any retries. [errors.Is] matches it against its [Reason], and against
// [context.DeadlineExceeded] or [context.Canceled] where they apply.
type Error struct {
	// Reason is empty if the error came from an intermediary, such as a proxy.
	Reason Reason
	// Outcome reports whether any attempt of a write may have been applied. It is always NotApplied for a read.
	Outcome Outcome
	// Attempts is the number of attempts made.
	Attempts int
	// Fields lists the invalid request fields if Reason is ErrInvalidRequest.
	Fields []string
	// Message is a human-readable description.
	Message string
}

// Error returns the message, with a warning if the write may have been applied.
func (e *Error) Error() string {
	if e.Outcome == Unknown {
		return "kv: " + e.Message + " (the write may have been applied)"
	}
	return "kv: " + e.Message
}

// Is supports [errors.Is].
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

// Outcome reports whether a failed write may have been applied.
type Outcome string

const (
	// NotApplied means that the write was not applied and never will be.
	NotApplied Outcome = "NOT_APPLIED"
	// Unknown means that the write may have been applied or may be applied later, but at most once.
	Unknown Outcome = "UNKNOWN"
)

// Reason is a stable error code that the clients of all languages share. Not all reasons have a constant here;
// docs/reference/grpc.md has the full list.
type Reason string

// Error returns the reason as a string.
func (r Reason) Error() string {
	return string(r)
}

// Reasons that originate in the client.
const (
	// ErrDeadlineExceeded means that the deadline passed, or left too little time for another attempt.
	ErrDeadlineExceeded Reason = fault.DeadlineExceeded
	// ErrCancelled means that the context was cancelled.
	ErrCancelled Reason = fault.Cancelled
	// ErrUnreachable means that Connect found no node, or that a watch found only servers of an unknown CA.
	ErrUnreachable Reason = fault.NoNode
	// ErrClosed means that the client, the watcher, the consumer or the run of a transaction has ended.
	ErrClosed Reason = fault.ClientClosed
	// ErrLockHeld means that the lock was not acquired within the WaitAtMost duration.
	ErrLockHeld Reason = "LOCK_HELD"
	// ErrOutOfBounds means that a bound of an Add refused the batch or transaction. The error is an [*OutOfBoundsError].
	ErrOutOfBounds Reason = "OUT_OF_BOUNDS"
)

// Common reasons returned by nodes. Retrying does not help with these.
const (
	ErrInvalidRequest      Reason = fault.InvalidRequest
	ErrKeyspaceNotFound    Reason = fault.KeyspaceNotFound
	ErrKeyspaceClosed      Reason = "KEYSPACE_CLOSED"
	ErrNotFound            Reason = "NOT_FOUND"
	ErrAlreadyExists       Reason = "ALREADY_EXISTS"
	ErrRefused             Reason = fault.Refused
	ErrCursorMismatch      Reason = "CURSOR_MISMATCH"
	ErrClusterMismatch     Reason = fault.ClusterMismatch
	ErrUnauthenticated     Reason = fault.Unauthenticated
	ErrPermissionDenied    Reason = "PERMISSION_DENIED"
	ErrSessionStale        Reason = "SESSION_STALE"
	ErrSnapshotUnavailable Reason = "SNAPSHOT_UNAVAILABLE"
	ErrPositionCollected   Reason = "POSITION_COLLECTED"
	ErrInternal            Reason = fault.Internal
)

// errCrossShard is of a read of keys that a split has parted, which is planned again.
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

// unsupported is the error for an option that an older node has ignored.
func unsupported(ability string) error {
	return foreseen(ErrRefused, "the node cannot "+ability+": upgrade all nodes, then run `kvctl upgrade finish`")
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
