// Single-key writes and key expiry.

package kv

import (
	"context"
	"time"

	"example.com/kv/internal/execute"
	"example.com/kv/internal/pb"
)

// Expiry determines when a written key expires. Without one, the key never expires, even if it had a TTL before. If
// several are passed, the last applies.
type Expiry struct {
	message *pb.Expiry
	err     error
}

// TTL makes a key expire this long after the write.
func TTL(ttl time.Duration) Expiry {
	if ttl == Forever {
		return Expiry{}
	}
	return Expiry{&pb.Expiry{When: &pb.Expiry_AfterMs{AfterMs: millis(ttl)}}, positive("ttl", ttl)}
}

// Leased attaches a key to a lease of the same keyspace. The key is deleted soon after the lease ends.
func Leased(lease LeaseID) Expiry {
	return Expiry{message: &pb.Expiry{When: &pb.Expiry_LeaseId{LeaseId: uint64(lease)}}}
}

// renewed makes a lease of the key itself.
func renewed(ttl time.Duration) Expiry {
	return Expiry{message: &pb.Expiry{When: &pb.Expiry_LeaseMs{LeaseMs: millis(ttl)}}}
}

func lastExpiry(expiries []Expiry) Expiry {
	if len(expiries) == 0 {
		return Expiry{}
	}
	return expiries[len(expiries)-1]
}

// Put writes a key and returns its new version. Keys are limited to 4 KiB and values to 1 MiB, or 1.5 MiB in an etcd
// keyspace. A nil value is stored as empty.
func (c *Client) Put(ctx context.Context, key string, value []byte, expiry ...Expiry) (Version, error) {
	until := lastExpiry(expiry)
	if until.err != nil {
		return 0, until.err
	}
	response, err := ask(ctx, c, execute.Write, execute.Target{Key: key}, (*pb.PipelineReply).GetPut, func(header *pb.RequestHeader) *pb.PipelineCall {
		request := &pb.PutRequest{Header: header, Key: []byte(key), Value: value, Expiry: until.message}
		return &pb.PipelineCall{Request: &pb.PipelineCall_Put{Put: request}}
	})
	return Version(response.GetCommitTimestamp()), err
}

// Delete deletes a key. A missing key is not an error: the result's Deleted is then 0.
func (c *Client) Delete(ctx context.Context, key string) (Result, error) {
	response, err := ask(ctx, c, execute.Write, execute.Target{Key: key}, (*pb.PipelineReply).GetDelete, func(header *pb.RequestHeader) *pb.PipelineCall {
		return &pb.PipelineCall{Request: &pb.PipelineCall_Delete{Delete: &pb.DeleteRequest{Header: header, Key: []byte(key)}}}
	})
	result := Result{Applied: err == nil, Version: Version(response.GetCommitTimestamp())}
	if response.GetDeleted() {
		result.Deleted = 1
	}
	return result, err
}

// Incremented is a counter's state after an increment.
type Incremented struct {
	Value   int64
	Version Version
}

// Increment adds to a counter exactly once, without conflicting with concurrent increments. A counter is a decimal
// 64-bit integer, and a missing key counts as 0. Any other value or an overflow fails with [ErrRefused]. The expiry
// applies only if the call creates the key.
func (c *Client) Increment(ctx context.Context, key string, delta int64, expiry ...Expiry) (Incremented, error) {
	until := lastExpiry(expiry)
	if until.err != nil {
		return Incremented{}, until.err
	}
	response, err := ask(ctx, c, execute.Write, execute.Target{Key: key}, (*pb.PipelineReply).GetIncrement, func(header *pb.RequestHeader) *pb.PipelineCall {
		request := &pb.IncrementRequest{Header: header, Key: []byte(key), Delta: delta, Expiry: until.message}
		return &pb.PipelineCall{Request: &pb.PipelineCall_Increment{Increment: request}}
	})
	return Incremented{response.GetValue(), Version(response.GetCommitTimestamp())}, err
}

// CompareAndSet writes the condition's key if the condition holds.
func (c *Client) CompareAndSet(ctx context.Context, condition Condition, value []byte, expiry ...Expiry) (Result, error) {
	if value == nil {
		// On the wire no value is a delete.
		value = []byte{}
	}
	return c.compareAndSet(ctx, condition, value, lastExpiry(expiry))
}

// CompareAndDelete deletes the condition's key if the condition holds.
func (c *Client) CompareAndDelete(ctx context.Context, condition Condition) (Result, error) {
	return c.compareAndSet(ctx, condition, nil, Expiry{})
}

func (c *Client) compareAndSet(ctx context.Context, condition Condition, value []byte, until Expiry) (Result, error) {
	if condition.message == nil {
		return Result{}, errNoCondition()
	}
	if until.err != nil {
		return Result{}, until.err
	}
	target := execute.Target{Key: string(condition.message.GetKey())}
	response, err := ask(ctx, c, execute.Write, target, (*pb.PipelineReply).GetCompareAndSet, func(header *pb.RequestHeader) *pb.PipelineCall {
		request := &pb.CompareAndSetRequest{Header: header, Condition: condition.message, NewValue: value, Expiry: until.message}
		return &pb.PipelineCall{Request: &pb.PipelineCall_CompareAndSet{CompareAndSet: request}}
	})
	version := Version(response.GetCommitTimestamp())
	return Result{Applied: response.GetSucceeded(), Version: version, Current: entryOf(response.GetCurrent())}, err
}

// Expire sets a key's TTL, or removes it if ttl is [Forever]. The key gets a new version.
func (c *Client) Expire(ctx context.Context, key string, ttl time.Duration) (exists bool, err error) {
	return c.expire(ctx, key, TTL(ttl))
}

func (c *Client) expire(ctx context.Context, key string, until Expiry) (bool, error) {
	change := &pb.WriteOperation_Expire{Expire: &pb.ExpireOperation{Key: []byte(key), Expiry: until.message}}
	result, err := c.Batch(ctx, IfExists(key), Operation{key, &pb.WriteOperation{Operation: change}, until.err})
	return result.Applied, err
}
