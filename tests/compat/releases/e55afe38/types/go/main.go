// Reads and assigns the public types of e55afe38. It is compiled, and never run.
//
// A struct converts only if it has the same fields in the same order, which literals without keys rely on.
package main

import (
	"context"
	"crypto/tls"
	"iter"
	"log/slog"
	"time"

	. "example.com/kv"
)

func main() {}

var (
	_ time.Duration = Forever
	_ string        = LibraryVersion
	_ *Claim
	_ *Owner   = &new(Claim).Owner
	_ *string  = &new(Claim).Mode
	_ *Version = &new(Claim).Token
	_ *bool    = &new(Claim).Holds
	_ *Client
	_ func(ctx context.Context, endpoints []string, options ...Option) (*Client, error)                               = Connect
	_ func(endpoints []string, options ...Option) (*Client, error)                                                    = New
	_ func(c *Client, ctx context.Context, steps ...Step) (Result, error)                                             = (*Client).Batch
	_ func(c *Client, ctx context.Context, name string) ([]Claim, error)                                              = (*Client).Claims
	_ func(c *Client)                                                                                                 = (*Client).Close
	_ func(c *Client) string                                                                                          = (*Client).ClusterID
	_ func(c *Client, ctx context.Context, condition Condition) (Result, error)                                       = (*Client).CompareAndDelete
	_ func(c *Client, ctx context.Context, condition Condition, value []byte, expiry ...Expiry) (Result, error)       = (*Client).CompareAndSet
	_ func(c *Client, ctx context.Context, name string, config ConsumerConfig) (*Consumer, error)                     = (*Client).Consumer
	_ func(c *Client, ctx context.Context) ([]ConsumerGroup, error)                                                   = (*Client).Consumers
	_ func(c *Client, ctx context.Context, of Keys, mode ...ReadMode) (int64, error)                                  = (*Client).Count
	_ func(c *Client, ctx context.Context, of Keys, pattern string, mode ...ReadMode) (int64, error)                  = (*Client).CountMatching
	_ func(c *Client, ctx context.Context, name string, options KeyspaceOptions) (*Client, error)                     = (*Client).CreateKeyspace
	_ func(c *Client, ctx context.Context, key string) (Result, error)                                                = (*Client).Delete
	_ func(c *Client, ctx context.Context, options ...DeleteOption) (RangeDeleted, error)                             = (*Client).DeleteAll
	_ func(c *Client, ctx context.Context, name string) (deleted bool, err error)                                     = (*Client).DeleteConsumer
	_ func(c *Client, ctx context.Context, name string) (bool, error)                                                 = (*Client).DeleteKeyspace
	_ func(c *Client, ctx context.Context, prefix string, options ...DeleteOption) (RangeDeleted, error)              = (*Client).DeletePrefix
	_ func(c *Client, ctx context.Context, start, end string, options ...DeleteOption) (RangeDeleted, error)          = (*Client).DeleteRange
	_ func(c *Client, name string) Election                                                                           = (*Client).Election
	_ func(c *Client, ctx context.Context, key string, ttl time.Duration) (exists bool, err error)                    = (*Client).Expire
	_ func(c *Client, ctx context.Context, key string, mode ...ReadMode) (*Entry, error)                              = (*Client).Get
	_ func(c *Client, ctx context.Context, keys []string, mode ...ReadMode) ([]*Entry, error)                         = (*Client).GetMany
	_ func(c *Client, ctx context.Context, key string, delta int64, expiry ...Expiry) (Incremented, error)            = (*Client).Increment
	_ func(c *Client, name string) *Client                                                                            = (*Client).Keyspace
	_ func(c *Client, ctx context.Context) ([]KeyspaceInfo, error)                                                    = (*Client).Keyspaces
	_ func(c *Client, ctx context.Context, ttl time.Duration, owner ...Owner) (*Lease, error)                         = (*Client).Lease
	_ func(c *Client, ctx context.Context, name string, options ...LockOption) (*Lock, error)                         = (*Client).Lock
	_ func(c *Client, ctx context.Context, key string, value []byte, expiry ...Expiry) (Version, error)               = (*Client).Put
	_ func(c *Client, ctx context.Context, name string, after Position) (exists bool, err error)                      = (*Client).ResetConsumer
	_ func(c *Client, ctx context.Context, of Keys, options ...ScanOption) iter.Seq2[Entry, error]                    = (*Client).Scan
	_ func(c *Client, ctx context.Context, keep time.Duration) (Version, error)                                       = (*Client).Snapshot
	_ func(c *Client) string                                                                                          = (*Client).String
	_ func(c *Client, ctx context.Context, key string, mode ...ReadMode) (left time.Duration, exists bool, err error) = (*Client).TimeToLive
	_ func(c *Client, ctx context.Context, run func(context.Context, *Tx) error) (Version, error)                     = (*Client).Transact
	_ func(c *Client, ctx context.Context, of Keys, options ...WatchOption) (*Watcher, error)                         = (*Client).Watch
	_                                                                                                                 = Commit(struct {
		Events []Event
	}{})
	_ *Condition
	_ func(key string) Condition                  = IfAbsent
	_ func(key string) Condition                  = IfExists
	_ func(key string, value []byte) Condition    = IfValue
	_ func(key string, version Version) Condition = IfVersion
	_ *Consumer
	_ func(m *Consumer, ctx context.Context) iter.Seq2[*Delivery, error] = (*Consumer).Deliveries
	_ func(m *Consumer, ctx context.Context) error                       = (*Consumer).Leave
	_ func(m *Consumer, ctx context.Context) (*Delivery, error)          = (*Consumer).Next
	_                                                                    = ConsumerConfig(struct {
		Prefix       string
		Partitions   int
		After        Position
		Owner        Owner
		TTL          time.Duration
		DeliverySize int
	}{})
	_ = ConsumerGroup(struct {
		Name       string
		Prefix     string
		Partitions int
	}{})
	_ *DeleteOption
	_ func() DeleteOption = DryRun
	_ *Delivery
	_ *[]Event                                                              = &new(Delivery).Events
	_ *int                                                                  = &new(Delivery).Partition
	_ func(d *Delivery, ctx context.Context) error                          = (*Delivery).Acknowledge
	_ func(d *Delivery, ctx context.Context, tx *Tx) error                  = (*Delivery).AcknowledgeIn
	_ func(d *Delivery, ctx context.Context, steps ...Step) (Result, error) = (*Delivery).AcknowledgeWith
	_ func(d *Delivery) <-chan struct{}                                     = (*Delivery).Lost
	_ func(d *Delivery)                                                     = (*Delivery).Release
	_ *Election
	_ func(e Election, ctx context.Context, value string, options ...LockOption) (*Lock, error) = Election.Campaign
	_ func(e Election, ctx context.Context) (*Leader, error)                                    = Election.Leader
	_ func(e Election, ctx context.Context) iter.Seq2[*Leader, error]                           = Election.Observe
	_                                                                                           = Entry(struct {
		Key     string
		Value   []byte
		Version Version
	}{})
	_ = Error(struct {
		Reason   Reason
		Outcome  Outcome
		Attempts int
		Fields   []string
		Message  string
	}{})
	_ func(e *Error) string             = (*Error).Error
	_ func(e *Error, target error) bool = (*Error).Is
	_                                   = Event(struct {
		Entry
		Deleted  bool
		Previous *Entry
	}{})
	_ *Expiry
	_ func(lease LeaseID) Expiry     = Leased
	_ func(ttl time.Duration) Expiry = TTL
	_                                = (*func(ctx context.Context, request RequestInfo) (trace TraceContext, finish func(RequestResult)))(new(Hook))
	_                                = Incremented(struct {
		Value   int64
		Version Version
	}{})
	_ *Keys
	_ func() Keys                  = All
	_ func(key string) Keys        = Key
	_ func(prefix string) Keys     = Prefix
	_ func(start, end string) Keys = Range
	_                              = KeyspaceInfo(struct {
		Name             string
		Kind             KeyspaceKind
		Shards, Replicas int
		Retention        time.Duration
	}{})
	_              = (*string)(new(KeyspaceKind))
	_ KeyspaceKind = HashKeyspace
	_ KeyspaceKind = RangeKeyspace
	_              = KeyspaceOptions(struct {
		Kind        KeyspaceKind
		Shards      int
		SplitKeys   []string
		Replicas    int
		Retention   time.Duration
		IfNotExists bool
	}{})
	_ = Leader(struct {
		Value string
		Token Version
	}{})
	_ *Lease
	_ func(l *Lease) Condition                  = (*Lease).Guard
	_ func(l *Lease) LeaseID                    = (*Lease).ID
	_ func(l *Lease) <-chan struct{}            = (*Lease).Lost
	_ func(l *Lease, ctx context.Context) error = (*Lease).Revoke
	_                                           = (*uint64)(new(LeaseID))
	_ func(id LeaseID) string                   = LeaseID.String
	_                                           = (*int)(new(Limit))
	_ *Lock
	_ func(l *Lock) Condition                  = (*Lock).Guard
	_ func(l *Lock) <-chan struct{}            = (*Lock).Lost
	_ func(l *Lock, ctx context.Context) error = (*Lock).Release
	_ func(l *Lock) Version                    = (*Lock).Token
	_ LockOption
	_ func(most int) LockOption           = Among
	_ func(ttl time.Duration) LockOption  = ClaimTTL
	_ func() LockOption                   = Shared
	_ func(wait time.Duration) LockOption = WaitAtMost
	_                                     = (*string)(new(Matching))
	_ *Operation
	_ func(key string) Operation                                 = Delete
	_ func(key string, value []byte, expiry ...Expiry) Operation = Put
	_ Option
	_ func(timeout time.Duration) Option                          = WithAttemptTimeout
	_ func(keyOrToken string) Option                              = WithBearer
	_ func(pem []byte) Option                                     = WithCA
	_ func(certificatePEM, keyPEM []byte) Option                  = WithClientCertificate
	_ func(id string) Option                                      = WithClusterID
	_ func() Option                                               = WithCompression
	_ func(timeout time.Duration) Option                          = WithConnectTimeout
	_ func(hook Hook) Option                                      = WithHook
	_ func(silence, timeout time.Duration) Option                 = WithKeepalive
	_ func(logger *slog.Logger) Option                            = WithLogger
	_ func(user, password string) Option                          = WithPassword
	_ func(config *tls.Config) Option                             = WithTLS
	_ func(timeout time.Duration) Option                          = WithTimeout
	_ func(keyOrToken string) Option                              = WithToken
	_ func(path string) Option                                    = WithTokenFile
	_ func(provider func(context.Context) (string, error)) Option = WithTokenProvider
	_                                                             = (*string)(new(Outcome))
	_ Outcome                                                     = NotApplied
	_ Outcome                                                     = Unknown
	_                                                             = (*string)(new(Owner))
	_                                                             = (*int)(new(PageSize))
	_                                                             = (*[]byte)(new(Position))
	_                                                             = RangeDeleted(struct {
		Deleted int64
		Atomic  bool
		Version Version
	}{})
	_ *ReadMode
	_ func(timestamp Version) ReadMode    = At
	_ func() ReadMode                     = LeaderLease
	_ func() ReadMode                     = Linearizable
	_ func(atMost time.Duration) ReadMode = Stale
	_                                     = (*string)(new(Reason))
	_ Reason                              = ErrDeadlineExceeded
	_ Reason                              = ErrCancelled
	_ Reason                              = ErrUnreachable
	_ Reason                              = ErrClosed
	_ Reason                              = ErrLockHeld
	_ Reason                              = ErrInvalidRequest
	_ Reason                              = ErrKeyspaceNotFound
	_ Reason                              = ErrKeyspaceClosed
	_ Reason                              = ErrNotFound
	_ Reason                              = ErrAlreadyExists
	_ Reason                              = ErrRefused
	_ Reason                              = ErrClusterMismatch
	_ Reason                              = ErrUnauthenticated
	_ Reason                              = ErrPermissionDenied
	_ Reason                              = ErrSessionStale
	_ Reason                              = ErrSnapshotUnavailable
	_ Reason                              = ErrPositionCollected
	_ Reason                              = ErrInternal
	_ func(r Reason) string               = Reason.Error
	_                                     = RequestInfo(struct {
		Operation string
		Keyspace  string
	}{})
	_ = RequestResult(struct {
		Duration time.Duration
		Attempts int
		Err      error
	}{})
	_ = Result(struct {
		Applied         bool
		Version         Version
		Deleted         int
		FailedCondition int
		Current         *Entry
	}{})
	_ ScanOption
	_ func() ScanOption        = Reverse
	_ ScanOption               = ScanOrWatchOption(nil)
	_ WatchOption              = ScanOrWatchOption(nil)
	_ func() ScanOrWatchOption = KeysOnly
	_ Step
	_ = TraceContext(struct {
		TraceID [16]byte
		SpanID  [8]byte
		Sampled bool
	}{})
	_ *Tx
	_ func(tx *Tx, key string)                                                    = (*Tx).Delete
	_ func(tx *Tx, ctx context.Context, key string) (*Entry, error)               = (*Tx).Get
	_ func(tx *Tx, key string, value []byte, expiry ...Expiry)                    = (*Tx).Put
	_ func(tx *Tx, ctx context.Context, of Keys, limit ...Limit) ([]Entry, error) = (*Tx).Scan
	_                                                                             = (*uint64)(new(Version))
	_ WatchOption
	_ func(position Position) WatchOption = After
	_ func(version Version) WatchOption   = AfterVersion
	_ func() WatchOption                  = Previous
	_ *Watcher
	_ func(w *Watcher)                                               = (*Watcher).Close
	_ func(w *Watcher, ctx context.Context) iter.Seq2[Commit, error] = (*Watcher).Commits
	_ func(w *Watcher, ctx context.Context) (Commit, error)          = (*Watcher).Next
	_ func(w *Watcher) Position                                      = (*Watcher).Position
	_ Step                                                           = *new(Condition)
	_ Step                                                           = *new(Operation)
	_ ScanOption                                                     = *new(Limit)
	_ ScanOption                                                     = *new(PageSize)
	_ ScanOption                                                     = *new(Matching)
	_ ScanOption                                                     = *new(ReadMode)
	_ LockOption                                                     = *new(Owner)
)
