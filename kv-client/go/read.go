// Point reads, snapshots and consistency levels.

package kv

import (
	"context"
	"errors"
	"math"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"example.com/kv/internal/execute"
	"example.com/kv/internal/fanout"
	"example.com/kv/internal/pb"
	"example.com/kv/internal/routes"
)

const (
	// groupKeysMax is the most keys of one request.
	groupKeysMax = 4096
	// groupBytesMax is the room of a batch for keys.
	groupBytesMax = 4 << 20
)

// ReadMode is the consistency level of a read. The default is [Linearizable]. If several are passed, the last applies.
type ReadMode struct {
	consistency pb.Consistency
	staleness   time.Duration
	at          Version
}

// Linearizable sees every write that was acknowledged before the read began. It trusts no clock.
func Linearizable() ReadMode {
	return ReadMode{}
}

// LeaderLease is linearizable as long as clock drift stays within the cluster's bound. It saves a quorum round trip
// in a keyspace without fast failover.
func LeaderLease() ReadMode {
	return ReadMode{consistency: pb.Consistency_CONSISTENCY_LEASE}
}

// Stale reads from any replica, and sees every write acknowledged more than atMost ago. Zero allows any staleness.
func Stale(atMost time.Duration) ReadMode {
	return ReadMode{consistency: pb.Consistency_CONSISTENCY_STALE, staleness: atMost}
}

// At reads the keyspace as of a timestamp from [Client.Snapshot], or as of any version within its retention.
func At(timestamp Version) ReadMode {
	return ReadMode{consistency: pb.Consistency_CONSISTENCY_SNAPSHOT, at: timestamp}
}

func lastMode(modes []ReadMode) ReadMode {
	if len(modes) == 0 {
		return Linearizable()
	}
	return modes[len(modes)-1]
}

func (m ReadMode) check() error {
	if m.staleness < 0 {
		return invalid("staleness", "must not be negative, is %v", m.staleness)
	}
	return withUnit("staleness", m.staleness)
}

func (m ReadMode) kind() execute.Kind {
	if m.consistency == pb.Consistency_CONSISTENCY_STALE || m.consistency == pb.Consistency_CONSISTENCY_SNAPSHOT {
		return execute.ReadAnywhere
	}
	return execute.Read
}

func (m ReadMode) message() *pb.ReadOptions {
	if m == Linearizable() {
		return nil
	}
	return &pb.ReadOptions{Consistency: m.consistency, MaxStalenessMs: millis(m.staleness), SnapshotTimestamp: uint64(m.at)}
}

// Get reads a key. The entry is nil if the key does not exist.
func (c *Client) Get(ctx context.Context, key string, mode ...ReadMode) (*Entry, error) {
	found, err := c.get(ctx, key, lastMode(mode), 0)
	return entryOf(found), err
}

// get holds the key for a transaction, unless reserve is 0.
func (c *Client) get(ctx context.Context, key string, mode ReadMode, reserve uint64) (*pb.KeyValue, error) {
	if err := mode.check(); err != nil {
		return nil, err
	}
	response, err := ask(ctx, c, mode.kind(), execute.Target{Key: key}, (*pb.PipelineReply).GetGet, func(header *pb.RequestHeader) *pb.PipelineCall {
		header.Reserve = reserve
		return &pb.PipelineCall{Request: &pb.PipelineCall_Get{Get: &pb.GetRequest{Header: header, Key: []byte(key), Read: mode.message()}}}
	})
	return response.GetEntry(), err
}

// Forever is the time to live of a key that exists until it is deleted.
const Forever time.Duration = math.MaxInt64

// TimeToLive returns a key's remaining TTL, which may be [Forever], and whether the key exists.
func (c *Client) TimeToLive(ctx context.Context, key string, mode ...ReadMode) (left time.Duration, exists bool, err error) {
	found, err := c.get(ctx, key, lastMode(mode), 0)
	switch {
	case found == nil:
		return 0, false, err
	case found.TtlMs == nil:
		return Forever, true, nil
	default:
		// A key may be told to expire later than a Duration reaches.
		return time.Duration(min(found.GetTtlMs(), uint64(Forever/time.Millisecond))) * time.Millisecond, true, nil
	}
}

// GetMany reads keys from any shards, and returns an entry or nil for each, in request order. The keys of one shard are
// read atomically if they fit into one response (4,096 keys, 3.3 MiB). Use [At] for a consistent read of all keys.
func (c *Client) GetMany(ctx context.Context, keys []string, mode ...ReadMode) ([]*Entry, error) {
	if err := lastMode(mode).check(); err != nil {
		return nil, err
	}
	ctx, cancel := c.request(ctx)
	defer cancel()
	var mu sync.Mutex
	found := map[string]*pb.KeyValue{}
	for missing := slices.Compact(slices.Sorted(slices.Values(keys))); len(missing) > 0; {
		known, failure := c.scope.Routes(ctx)
		if failure != nil {
			return nil, failed(failure)
		}
		parts := byShard(known, missing)
		missing = nil
		err := fanout.Run(ctx, parts, func(ctx context.Context, group []string) error {
			entries, err := c.getInHalves(ctx, group, lastMode(mode))
			mu.Lock()
			defer mu.Unlock()
			if errors.Is(err, errCrossShard) {
				missing = append(missing, group...)
				return nil
			}
			for _, entry := range entries {
				found[string(entry.GetKey())] = entry
			}
			return err
		})
		if err != nil {
			return nil, err
		}
	}
	entries := make([]*Entry, len(keys))
	for i, key := range keys {
		entries[i] = entryOf(found[key])
	}
	return entries, nil
}

// byShard cuts keys into requests. Those of no known shard stay together, and their request finds out more.
func byShard(known *routes.Routes, keys []string) (parts []fanout.Part) {
	open, bytes := map[*routes.Route][]string{}, map[*routes.Route]int{}
	cut := func(route *routes.Route) {
		part := fanout.Part{Keys: open[route]}
		if route != nil {
			part.Node = route.Leader.Load()
		}
		parts = append(parts, part)
	}
	for _, key := range keys {
		route := known.Of(key)
		if len(open[route]) == groupKeysMax || len(open[route]) > 0 && bytes[route]+len(key) > groupBytesMax {
			cut(route)
			open[route], bytes[route] = nil, 0
		}
		open[route], bytes[route] = append(open[route], key), bytes[route]+len(key)
	}
	for route := range open {
		cut(route)
	}
	return parts
}

// getInHalves asks for fewer keys if one answer does not hold their values.
func (c *Client) getInHalves(ctx context.Context, keys []string, mode ReadMode) ([]*pb.KeyValue, error) {
	entries, err := c.getTogether(ctx, keys, mode)
	if len(keys) == 1 || !isTooMuch(err) {
		return entries, err
	}
	first, err := c.getInHalves(ctx, keys[:len(keys)/2], mode)
	if err != nil {
		return nil, err
	}
	second, err := c.getInHalves(ctx, keys[len(keys)/2:], mode)
	return append(first, second...), err
}

// isTooMuch is what a node says of the keys together, not of one of them.
func isTooMuch(err error) bool {
	refusal, ok := errors.AsType[*Error](err)
	return ok && slices.Equal(refusal.Fields, []string{"keys"})
}

// getTogether reads keys of one shard at one moment.
func (c *Client) getTogether(ctx context.Context, keys []string, mode ReadMode) ([]*pb.KeyValue, error) {
	target := execute.Target{Key: keys[0], Others: keys[1:]}
	response, err := ask(ctx, c, mode.kind(), target, (*pb.PipelineReply).GetBatchGet, func(header *pb.RequestHeader) *pb.PipelineCall {
		request := &pb.BatchGetRequest{Header: header, Keys: asBytes(keys), Read: mode.message()}
		return &pb.PipelineCall{Request: &pb.PipelineCall_BatchGet{BatchGet: request}}
	})
	return response.GetEntries(), err
}

func asBytes(keys []string) [][]byte {
	all := make([][]byte, len(keys))
	for i, key := range keys {
		all[i] = []byte(key)
	}
	return all
}

// Snapshot returns a timestamp at which [At] reads all shards of the keyspace consistently. It stays readable for keep,
// at most one hour, even without retention. Taking it blocks writes for about the duration of two commits.
func (c *Client) Snapshot(ctx context.Context, keep time.Duration) (Version, error) {
	return c.takeSnapshot(ctx, keep, nil)
}

// A PinnedSnapshot is a snapshot that can be released before it expires.
type PinnedSnapshot struct {
	// At is the timestamp for [At].
	At Version
	// PinID identifies the snapshot among those of its user.
	PinID uint64
}

// PinSnapshot is like [Client.Snapshot], but its result can be passed to [Client.ReleaseSnapshot].
func (c *Client) PinSnapshot(ctx context.Context, keep time.Duration) (PinnedSnapshot, error) {
	id := rand.Uint64() | 1
	at, err := c.takeSnapshot(ctx, keep, &pb.SnapshotPin{Id: id})
	return PinnedSnapshot{At: at, PinID: id}, err
}

// ReleaseSnapshot lets the cluster delete the old versions that a snapshot of this keyspace holds. It succeeds if the
// snapshot has already expired or been released. It needs feature level 22.
func (c *Client) ReleaseSnapshot(ctx context.Context, snapshot PinnedSnapshot) error {
	_, err := ask(ctx, c, execute.Write, execute.Target{}, (*pb.PipelineReply).GetReleaseSnapshot, func(header *pb.RequestHeader) *pb.PipelineCall {
		request := &pb.ReleaseSnapshotRequest{Header: header, PinId: snapshot.PinID}
		return &pb.PipelineCall{Request: &pb.PipelineCall_ReleaseSnapshot{ReleaseSnapshot: request}}
	})
	return err
}

func (c *Client) takeSnapshot(ctx context.Context, keep time.Duration, pin *pb.SnapshotPin) (Version, error) {
	if err := positive("keep", keep); err != nil {
		return 0, err
	}
	// Any node can lead it.
	response, err := ask(ctx, c, execute.Write, execute.Target{}, (*pb.PipelineReply).GetTakeSnapshot, func(header *pb.RequestHeader) *pb.PipelineCall {
		request := &pb.TakeSnapshotRequest{Header: header, KeepMs: millis(min(keep, time.Hour)), Pin: pin}
		return &pb.PipelineCall{Request: &pb.PipelineCall_TakeSnapshot{TakeSnapshot: request}}
	})
	return Version(response.GetSnapshotTimestamp()), harmless(err)
}
