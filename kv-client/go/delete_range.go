// Deletes a prefix or range in steps, each of which is a write that is applied exactly once.

package kv

import (
	"context"
	"errors"
	"fmt"

	"example.com/kv/internal/execute"
	"example.com/kv/internal/pb"
)

// RangeDeleted is the result of a range deletion. Together with an error, it describes the steps that completed.
type RangeDeleted struct {
	// Deleted is the number of keys that were deleted, or counted in a dry run.
	Deleted int64
	// Atomic reports whether the whole deletion was one transaction. It is false if the range exceeded 4,095 keys,
	// 1 MiB of keys or 64 shards, or if concurrent writes kept changing it.
	Atomic bool
	// Version is that of the last commit, or 0 if nothing was committed.
	Version Version
}

// DeleteOption configures a range deletion: [DryRun].
type DeleteOption struct {
	dryRun bool
}

// DryRun counts the keys instead of deleting them.
func DryRun() DeleteOption {
	return DeleteOption{dryRun: true}
}

// DeleteRange deletes the keys in [start, end), except leases, locks and consumer groups. One bound may be empty, which
// leaves that side open. The client's timeout applies to each step.
//
// If a step fails after others have deleted keys, the result counts those keys and the error's outcome is [Unknown].
// Call DeleteRange again to delete the rest.
func (c *Client) DeleteRange(ctx context.Context, start, end string, options ...DeleteOption) (RangeDeleted, error) {
	return c.deleteRange(ctx, &pb.DeleteRangeRequest{Start: []byte(start), End: []byte(end)}, options)
}

// DeletePrefix deletes the keys with a prefix, which must not be empty. See [Client.DeleteRange].
func (c *Client) DeletePrefix(ctx context.Context, prefix string, options ...DeleteOption) (RangeDeleted, error) {
	return c.deleteRange(ctx, &pb.DeleteRangeRequest{Prefix: []byte(prefix)}, options)
}

// DeleteAll deletes all keys of the keyspace. See [Client.DeleteRange].
func (c *Client) DeleteAll(ctx context.Context, options ...DeleteOption) (RangeDeleted, error) {
	return c.deleteRange(ctx, &pb.DeleteRangeRequest{All: true}, options)
}

func (c *Client) deleteRange(ctx context.Context, request *pb.DeleteRangeRequest, options []DeleteOption) (RangeDeleted, error) {
	var total RangeDeleted
	if !request.All && len(request.Prefix)+len(request.Start)+len(request.End) == 0 {
		return total, invalid("all", "the prefix or both bounds are empty: call DeleteAll to delete every key")
	}
	kind := execute.Write
	for _, option := range options {
		if option.dryRun {
			request.DryRun, kind = true, execute.Read
		}
	}
	target := execute.Target{Key: string(request.Prefix) + string(request.Start), AllShards: true}
	for {
		step, err := ask(ctx, c, kind, target, (*pb.PipelineReply).GetDeleteRange, func(header *pb.RequestHeader) *pb.PipelineCall {
			request.Header = header
			return &pb.PipelineCall{Request: &pb.PipelineCall_DeleteRange{DeleteRange: request}}
		})
		if err != nil {
			if failure, ok := errors.AsType[*Error](err); ok && total.Deleted > 0 && !request.DryRun {
				failure.Outcome = Unknown
				failure.Message = fmt.Sprintf("the deletion stopped after %d keys: %s", total.Deleted, failure.Message)
			}
			return total, err
		}
		total.Deleted += int64(step.GetDeleted())
		total.Version = max(total.Version, Version(step.GetCommitTimestamp()))
		if request.Cursor = step.GetCursor(); len(request.Cursor) == 0 {
			total.Atomic = step.GetAtomic()
			return total, nil
		}
	}
}
