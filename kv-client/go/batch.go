// Atomic batches of writes, and their conditions.

package kv

import (
	"bytes"
	"cmp"
	"context"

	"example.com/kv/internal/execute"
	"example.com/kv/internal/pb"
)

// Result describes a completed write. A failed condition is reported here, not as an error.
type Result struct {
	// Applied reports whether all conditions held. If false, nothing was written.
	Applied bool
	// Version is the new version of all written keys.
	Version Version
	// Deleted is the number of keys that Delete or Batch removed.
	Deleted int
	// FailedCondition is the index, among the conditions, of the first that failed.
	FailedCondition int
	// Current is the current entry of the failed condition's key, or nil if the key does not exist.
	Current *Entry
}

// Step is a part of a batch: a [Condition] or an [Operation].
type Step interface {
	addTo(*batch) error
}

type batch struct {
	conditions []*pb.Condition
	operations []*pb.WriteOperation
	// keys are those of conditions, and written those of operations.
	keys, written []string
}

// Condition is a precondition of a write.
type Condition struct {
	message *pb.Condition
}

// IfAbsent holds if the key does not exist.
func IfAbsent(key string) Condition {
	return Condition{&pb.Condition{Key: []byte(key), Expected: &pb.Condition_Exists{Exists: false}}}
}

// IfExists holds if the key exists.
func IfExists(key string) Condition {
	return Condition{&pb.Condition{Key: []byte(key), Expected: &pb.Condition_Exists{Exists: true}}}
}

// IfValue holds if the key has exactly this value.
func IfValue(key string, value []byte) Condition {
	return Condition{&pb.Condition{Key: []byte(key), Expected: &pb.Condition_Value{Value: bytes.Clone(value)}}}
}

// IfVersion holds if the key was last written at this version.
func IfVersion(key string, version Version) Condition {
	return Condition{&pb.Condition{Key: []byte(key), Expected: &pb.Condition_CommitTimestamp{CommitTimestamp: uint64(version)}}}
}

func errNoCondition() error {
	return invalid("condition", "is empty: create it with IfAbsent, IfExists, IfValue or IfVersion")
}

func (c Condition) addTo(b *batch) error {
	if c.message == nil {
		return errNoCondition()
	}
	b.conditions, b.keys = append(b.conditions, c.message), append(b.keys, string(c.message.GetKey()))
	if within, ok := c.message.GetExpected().(*pb.Condition_NoOthersBefore); ok {
		// About the last key of the range: it tells whether other shards are concerned.
		b.keys = append(b.keys, cmp.Or(string(within.NoOthersBefore), "\xff"))
	}
	return nil
}

// Operation is one write of a batch.
type Operation struct {
	key     string
	message *pb.WriteOperation
	err     error
}

// Put writes a key in a batch.
func Put(key string, value []byte, expiry ...Expiry) Operation {
	until := lastExpiry(expiry)
	put := &pb.PutOperation{Key: []byte(key), Value: bytes.Clone(value), Expiry: until.message}
	return Operation{key, &pb.WriteOperation{Operation: &pb.WriteOperation_Put{Put: put}}, until.err}
}

// Delete deletes a key in a batch.
func Delete(key string) Operation {
	remove := &pb.DeleteOperation{Key: []byte(key)}
	return Operation{key, &pb.WriteOperation{Operation: &pb.WriteOperation_Delete{Delete: remove}}, nil}
}

func (o Operation) addTo(b *batch) error {
	if o.message == nil {
		return invalid("operations", "an operation is empty: create it with Put, Delete or Add")
	}
	b.operations, b.written = append(b.operations, o.message), append(b.written, o.key)
	return o.err
}

// Batch applies all operations atomically if all conditions hold, and none otherwise. The limits are 4,096 operations,
// 4,096 conditions, 4 MiB of keys and values, and 64 shards. A single-shard batch is cheapest; keys with the same {tag}
// share a shard.
func (c *Client) Batch(ctx context.Context, steps ...Step) (Result, error) {
	added, err := c.batch(ctx, 0, steps)
	return added.Result, err
}

func (c *Client) batch(ctx context.Context, reserve uint64, steps []Step) (Added, error) {
	var b batch
	for i, step := range steps {
		if step == nil {
			return Added{}, invalid("steps", "number %d is nil", i)
		}
		if err := step.addTo(&b); err != nil {
			return Added{}, err
		}
	}
	keys := append(b.keys, b.written...)
	if len(keys) == 0 {
		return Added{}, invalid("operations", "a batch needs at least one operation")
	}
	target := execute.Target{Key: keys[0], Others: keys[1:]}
	answer, failure := c.scope.Execute(ctx, execute.Write, target, func(header *pb.RequestHeader) *pb.PipelineCall {
		header.Reserve = reserve
		request := &pb.BatchWriteRequest{Header: header, Conditions: b.conditions, Operations: b.operations}
		return &pb.PipelineCall{Request: &pb.PipelineCall_BatchWrite{BatchWrite: request}}
	})
	response, err := responseOf(answer, failure, execute.Write, (*pb.PipelineReply).GetBatchWrite)
	if violation := response.GetBoundViolation(); violation != nil {
		return Added{}, outOfBounds(violation, b.operations, answer.Attempts)
	}
	result := Result{
		Applied:         response.GetSucceeded(),
		Version:         Version(response.GetCommitTimestamp()),
		Deleted:         int(response.GetDeleted()),
		FailedCondition: int(response.GetFailedCondition()),
		Current:         entryOf(response.GetCurrent()),
	}
	return Added{result, response.GetValues()}, err
}
