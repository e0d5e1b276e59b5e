// Writing one key, and when it ceases to exist.

package kv

import (
	"context"
	"time"

	"example.com/kv/internal/execute"
	"example.com/kv/internal/pb"
)

// Expiry is when a key that is written ceases to exist by itself. Without one it never does, also if it had one before;
// of several the last counts.
type Expiry struct {
	message *pb.Expiry
	err     error
}

// TTL has a key cease to exist so long after the write.
func TTL(ttl time.Duration) Expiry {
	if ttl == Forever {
		return Expiry{}
	}
	return Expiry{&pb.Expiry{When: &pb.Expiry_AfterMs{AfterMs: millis(ttl)}}, positive("ttl", ttl)}
}

// Leased has a key deleted soon after a lease of the same keyspace has ended.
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

// Put writes a key, and gives its new version. A key may have 4 KiB and a value 1 MiB; a nil value is an empty one.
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

// Delete deletes a key. That there is none is no error: Deleted of the result is 0 then.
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

// CompareAndSet writes the key of the condition if that holds.
func (c *Client) CompareAndSet(ctx context.Context, condition Condition, value []byte, expiry ...Expiry) (Result, error) {
	if value == nil {
		// On the wire no value is a delete.
		value = []byte{}
	}
	return c.compareAndSet(ctx, condition, value, lastExpiry(expiry))
}

// CompareAndDelete deletes the key of the condition if that holds.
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

// Expire has a key cease to exist so long from now, or never with [Forever]. The key gets a new version.
func (c *Client) Expire(ctx context.Context, key string, ttl time.Duration) (exists bool, err error) {
	return c.expire(ctx, key, TTL(ttl))
}

func (c *Client) expire(ctx context.Context, key string, until Expiry) (bool, error) {
	change := &pb.WriteOperation_Expire{Expire: &pb.ExpireOperation{Key: []byte(key), Expiry: until.message}}
	result, err := c.Batch(ctx, IfExists(key), Operation{key, &pb.WriteOperation{Operation: change}, until.err})
	return result.Applied, err
}
