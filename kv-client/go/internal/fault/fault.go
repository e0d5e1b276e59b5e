// Package fault describes the failure of one attempt: an error from a node, or a transport failure.
//
// The retry policy is in package retry, and the errors that callers see are in package kv.
package fault

import (
	"fmt"
	"strconv"
	"strings"
	"time"

	"example.com/kv/internal/pb"
	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/anypb"
)

// Silence is why there is no answer.
type Silence int

// The silences. Answered is none.
const (
	Answered Silence = iota
	CircuitOpen
	Unreachable
	Lost
	TimedOut
	Closed
)

// Retry is where sending a request again may help.
type Retry int

// The same request fails again, or it may succeed at the same node, there as another write, at another replica, or where
// new routes say.
const (
	Never Retry = iota
	Here
	NewSequence
	Elsewhere
	Refresh
)

// The reasons that the client acts on, or gives by itself.
const (
	Cancelled        = "CANCELLED"
	ClientClosed     = "CLOSED"
	ClusterMismatch  = "CLUSTER_MISMATCH"
	CrossShard       = "CROSS_SHARD"
	DeadlineExceeded = "DEADLINE_EXCEEDED"
	Internal         = "INTERNAL"
	InvalidRequest   = "INVALID_REQUEST"
	KeyspaceNotFound = "KEYSPACE_NOT_FOUND"
	NoLeader         = "NO_LEADER"
	NoNode           = "UNREACHABLE"
	NotLeader        = "NOT_LEADER"
	NotReady         = "NOT_READY"
	OutcomeUnknown   = "OUTCOME_UNKNOWN"
	Overloaded       = "OVERLOADED"
	Refused          = "REFUSED"
	ShardNotFound    = "SHARD_NOT_FOUND"
	StaleRoute       = "STALE_ROUTE"
	Unauthenticated  = "UNAUTHENTICATED"
)

// retries has every reason of the contract.
var retries = map[string]Retry{
	InvalidRequest: Never, "DEADLINE_MISSING": Never, KeyspaceNotFound: Never, "NOT_FOUND": Never, "ALREADY_EXISTS": Never,
	ClusterMismatch: Never, "CURSOR_MISMATCH": Never, CrossShard: Never, "SESSION_STALE": Never, "SNAPSHOT_UNAVAILABLE": Never,
	"POSITION_COLLECTED": Never, "CONFLICT": Never, Refused: Never, "KEYSPACE_CLOSED": Never, Unauthenticated: Never,
	"PERMISSION_DENIED": Never,

	"LOCKED": Here, "CLOCK_AHEAD": Here, Overloaded: Here,

	"YIELDED": NewSequence,

	DeadlineExceeded: Elsewhere, NotLeader: Elsewhere, NoLeader: Elsewhere, OutcomeUnknown: Elsewhere, "READ_ONLY": Elsewhere,
	NotReady: Elsewhere, Internal: Elsewhere,

	ShardNotFound: Refresh, StaleRoute: Refresh,
}

// Fault is the failure of one attempt. It is not changed once it was made.
type Fault struct {
	Silence Silence
	Message string
	// MayBeApplied is the outcome UNKNOWN.
	MayBeApplied bool

	// The rest is of answers. Reason is empty if one is not of our contract.
	Reason     string
	Code       codes.Code
	Retry      Retry
	RetryAfter time.Duration
	Hint       *pb.RouteHint
	// Began goes with the next try of a write that yielded.
	Began uint64
	// HasCause tells whether the node knew why; that is in Message.
	HasCause bool
	// Fields are those of the request that are at fault.
	Fields []string
}

// ErrClosed is what a closed client says.
var ErrClosed = &Fault{Silence: Closed, Message: "the client is closed"}

func (f *Fault) Error() string {
	return f.Message
}

// NotReached is of a node to which there is no connection.
func NotReached(address, why string) *Fault {
	return &Fault{Silence: Unreachable, Message: "cannot connect to " + address + ": " + why}
}

// Untrusted returns the fault for a watch if a connection failed because no trusted CA has signed the node's certificate,
// or nil. gRPC keeps only the text of an x509.UnknownAuthorityError, whose hint may name an expired CA of our own.
func Untrusted(address, why string) *Fault {
	if !strings.Contains(why, "x509: certificate signed by unknown authority") || strings.Contains(why, "has expired") {
		return nil
	}
	const advice = "the server's certificate is not trusted, so the cluster may have been replaced: connect a new client with its CA"
	return &Fault{Silence: Unreachable, Message: fmt.Sprintf("no secure connection to %s: %s (%s)", address, advice, why)}
}

// Broken is of a connection that ended before the answer came.
func Broken(address, why string, sent bool) *Fault {
	return &Fault{Silence: Lost, Message: "lost the connection to " + address + ": " + why, MayBeApplied: sent}
}

// Late is of a call that was given up before the answer came.
func Late(address string, sent bool) *Fault {
	return &Fault{Silence: TimedOut, Message: address + " did not respond in time", MayBeApplied: sent}
}

// Invalid is of a request that the client refuses by itself.
func Invalid(field, format string, arguments ...any) *Fault {
	message := "invalid request: " + field + ": " + fmt.Sprintf(format, arguments...)
	return &Fault{Reason: InvalidRequest, Code: codes.InvalidArgument, Message: message, Fields: []string{field}}
}

// NotYet is of routes that lack something which will soon be known.
func NotYet(message string) *Fault {
	return &Fault{Reason: NotReady, Message: message, Retry: Elsewhere, RetryAfter: 20 * time.Millisecond}
}

// WindowFull returns the fault for a write that was not sent because the window of an overloaded node is full.
func WindowFull(address string) *Fault {
	message := "the window of requests that the node at " + address + " allows is full: retry later"
	return &Fault{Reason: Overloaded, Code: codes.ResourceExhausted, Message: message, Retry: Here, RetryAfter: 50 * time.Millisecond}
}

// FromFailure reads a failure inside of a stream.
func FromFailure(failure *pb.Failure) *Fault {
	return read(codes.Code(failure.GetCode()), failure.GetMessage(), failure.GetDetails())
}

// FromStatus reads the error of a gRPC call to a node.
func FromStatus(address string, err error) *Fault {
	told := status.Convert(err).Proto()
	f := read(codes.Code(told.GetCode()), told.GetMessage(), told.GetDetails())
	if f.Reason != "" {
		return f
	}
	switch f.Code {
	case codes.DeadlineExceeded:
		return Late(address, true)
	case codes.Unknown, codes.Unavailable, codes.Internal, codes.Canceled:
		return Broken(address, told.GetMessage(), true)
	default:
		return f
	}
}

const (
	// unknownOperation is how releases before feature level 24 reject an add, which they
	// decode as an empty operation.
	unknownOperation = "is neither put nor delete nor expire"
	addsUnsupported  = "the node does not support adds: upgrade all nodes, then run `kvctl upgrade finish`"
)

func read(code codes.Code, message string, details []*anypb.Any) *Fault {
	var info errdetails.ErrorInfo
	detail(details, "google.rpc.ErrorInfo", &info)
	retry, known := retries[info.GetReason()]
	if !known || info.GetDomain() != "kv.v1" {
		f := &Fault{Code: code, Message: fmt.Sprintf("%s (%s)", message, code), MayBeApplied: true}
		if code == codes.Unavailable {
			f.Retry = Elsewhere
		}
		return f
	}
	if info.GetReason() == "INVALID_REQUEST" && strings.Contains(message, unknownOperation) {
		return &Fault{Reason: Refused, Code: code, Message: addsUnsupported, Retry: Never}
	}
	f := &Fault{Reason: info.GetReason(), Code: code, Message: message, Retry: retry}
	f.MayBeApplied = info.GetMetadata()["outcome"] != "NOT_APPLIED"
	f.HasCause = info.GetMetadata()["cause"] != ""
	// Without it the write only loses its rank among those that wait.
	f.Began, _ = strconv.ParseUint(info.GetMetadata()["began"], 10, 64)
	if wait := new(errdetails.RetryInfo); detail(details, "google.rpc.RetryInfo", wait) {
		f.RetryAfter = max(wait.GetRetryDelay().AsDuration(), 0)
	}
	if hint := new(pb.RouteHint); detail(details, "kv.v1.RouteHint", hint) {
		f.Hint = hint
	}
	if bad := new(errdetails.BadRequest); detail(details, "google.rpc.BadRequest", bad) {
		for _, violation := range bad.GetFieldViolations() {
			f.Fields = append(f.Fields, violation.GetField())
		}
	}
	return f
}

// detail goes by the name on the wire, which our own messages do not have in this program.
func detail(details []*anypb.Any, name string, into proto.Message) bool {
	for _, one := range details {
		if string(one.MessageName()) == name {
			return proto.Unmarshal(one.GetValue(), into) == nil
		}
	}
	return false
}
