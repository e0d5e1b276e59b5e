// Creates, lists and deletes keyspaces.
//
// A deleted keyspace keeps its name briefly. Listings omit it, and changes wait until the name is free.

package kv

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"slices"
	"time"
	"unicode/utf8"

	"example.com/kv/internal/execute"
	"example.com/kv/internal/pb"
)

// catalogKeyspace is the internal keyspace that holds the cluster's metadata.
const catalogKeyspace = "system"

// KeyspaceKind is how a keyspace places its keys.
type KeyspaceKind string

const (
	// HashKeyspace spreads keys evenly over its shards.
	HashKeyspace KeyspaceKind = "hash"
	// RangeKeyspace keeps keys in order.
	RangeKeyspace KeyspaceKind = "range"
)

// KeyspaceOptions configures [Client.CreateKeyspace]. Fields with the zero value have their defaults.
type KeyspaceOptions struct {
	// Kind defaults to HashKeyspace.
	Kind KeyspaceKind
	// Shards is the initial number of shards of a hash keyspace. It defaults to the cluster's.
	Shards int
	// SplitKeys are the first keys of the second and later shards of a range keyspace.
	SplitKeys []string
	// Replicas is the number of copies of each shard: 1, 3, 5 or 7. It defaults to 3, or fewer in a smaller cluster.
	Replicas int
	// Retention is how long overwritten versions are kept, rounded up to seconds.
	Retention time.Duration
	// IfNotExists accepts an existing keyspace of the same kind, and leaves its settings unchanged. The call is then safe
	// to repeat.
	IfNotExists bool
}

// KeyspaceInfo is a keyspace with its current number of shards and its settings.
type KeyspaceInfo struct {
	Name             string
	Kind             KeyspaceKind
	Shards, Replicas int
	Retention        time.Duration
}

// CreateKeyspace creates a keyspace, and returns a handle for it once it is ready. It fails with [ErrAlreadyExists] if
// the name is taken.
func (c *Client) CreateKeyspace(ctx context.Context, name string, options KeyspaceOptions) (*Client, error) {
	return c.createKeyspace(ctx, name, options, nil)
}

// CreateKeyspaceWithoutFastFailover is like [Client.CreateKeyspace]. The keyspace serves lease reads without a quorum
// round, and replaces a crashed leader later.
func (c *Client) CreateKeyspaceWithoutFastFailover(ctx context.Context, name string, options KeyspaceOptions) (*Client, error) {
	fastFailover := false
	return c.createKeyspace(ctx, name, options, &fastFailover)
}

func (c *Client) createKeyspace(ctx context.Context, name string, options KeyspaceOptions, fastFailover *bool) (*Client, error) {
	request, err := options.request(name)
	if err != nil {
		return nil, err
	}
	request.FastFailover = fastFailover
	effect := execute.Change
	if options.IfNotExists {
		effect = execute.IdempotentChange
	}
	call, isCreated := c.scope.NewAdminCall(ctx), false
	for {
		found, failure := findKeyspace(ctx, call, name)
		switch {
		case failure != nil:
		case found == nil:
			failure = call.Send(ctx, pb.MethodCreateKeyspace, request, new(pb.CreateKeyspaceResponse), effect)
			if failure == nil {
				isCreated = true
			} else if Reason(failure.Reason) == ErrAlreadyExists {
				failure = call.Pause(ctx, fmt.Sprintf("keyspace %q is not listed yet", name))
			}
		case !isCreated && (!options.IfNotExists || found.GetKind() != request.GetKind()):
			why := fmt.Sprintf("keyspace %q already exists, as a %s keyspace", name, keyspaceKind(found))
			failure = call.Fail(string(ErrAlreadyExists), why)
		case found.GetState() == pb.KeyspaceState_KEYSPACE_STATE_READY:
			created := c.Keyspace(name)
			// Cached routes may be those of a deleted keyspace with this name.
			call.RefreshRoutes(ctx, created.scope)
			return created, nil
		default:
			failure = call.Pause(ctx, fmt.Sprintf("keyspace %q is not ready yet", name))
		}
		if failure != nil {
			return nil, failed(failure)
		}
	}
}

// Keyspaces lists the keyspaces by name.
func (c *Client) Keyspaces(ctx context.Context) ([]KeyspaceInfo, error) {
	listings, failure := listKeyspaces(ctx, c.scope.NewAdminCall(ctx))
	if failure != nil {
		return nil, failed(failure)
	}
	var all []KeyspaceInfo
	for _, listing := range listings {
		if keyspace := listing.GetKeyspace(); keyspace.GetState() != pb.KeyspaceState_KEYSPACE_STATE_DELETING {
			all = append(all, KeyspaceInfo{
				Name:      keyspace.GetName(),
				Kind:      keyspaceKind(keyspace),
				Shards:    int(listing.GetShards()),
				Replicas:  int(keyspace.GetReplicas()),
				Retention: time.Duration(keyspace.GetRetentionSeconds()) * time.Second,
			})
		}
	}
	slices.SortFunc(all, func(a, b KeyspaceInfo) int { return cmp.Compare(a.Name, b.Name) })
	return all, nil
}

// DeleteKeyspace deletes a keyspace with all its data, irreversibly. It reports whether the keyspace existed.
func (c *Client) DeleteKeyspace(ctx context.Context, name string) (bool, error) {
	if err := checkKeyspaceName(name); err != nil {
		return false, err
	}
	call := c.scope.NewAdminCall(ctx)
	_, failure := findKeyspace(ctx, call, name)
	if failure == nil {
		// A second attempt could delete a new keyspace with the same name.
		request := &pb.DeleteKeyspaceRequest{Name: name}
		failure = call.Send(ctx, pb.MethodDeleteKeyspace, request, new(pb.DeleteKeyspaceResponse), execute.Change)
	}
	if failure != nil && Reason(failure.Reason) != ErrKeyspaceNotFound {
		return false, failed(failure)
	}
	return failure == nil, nil
}

// checkKeyspaceName refuses a name that protobuf cannot encode. Nodes check the rest.
func checkKeyspaceName(name string) error {
	if !utf8.ValidString(name) {
		return invalid("name", "%q is not valid UTF-8", name)
	}
	return nil
}

func (o KeyspaceOptions) request(name string) (*pb.CreateKeyspaceRequest, error) {
	request := &pb.CreateKeyspaceRequest{Name: name, Kind: pb.KeyspaceKind_KEYSPACE_KIND_HASH}
	switch {
	case o.Kind != "" && o.Kind != HashKeyspace && o.Kind != RangeKeyspace:
		return nil, invalid("kind", "must be HashKeyspace or RangeKeyspace, is %q", o.Kind)
	case o.Shards < 0:
		return nil, invalid("shards", "must not be negative, is %d", o.Shards)
	case o.Replicas < 0:
		return nil, invalid("replicas", "must not be negative, is %d", o.Replicas)
	case o.Retention < 0:
		return nil, invalid("retention", "must not be negative, is %v", o.Retention)
	case o.Kind == RangeKeyspace:
		request.Kind = pb.KeyspaceKind_KEYSPACE_KIND_RANGE
	}
	request.Shards, request.Replicas = uint32(min(o.Shards, math.MaxInt32)), uint32(min(o.Replicas, math.MaxInt32))
	request.RetentionSeconds = (millis(o.Retention) + 999) / 1000
	for _, key := range o.SplitKeys {
		request.SplitKeys = append(request.SplitKeys, []byte(key))
	}
	return request, cmp.Or(checkKeyspaceName(name), withUnit("retention", o.Retention))
}

func keyspaceKind(keyspace *pb.Keyspace) KeyspaceKind {
	if keyspace.GetKind() == pb.KeyspaceKind_KEYSPACE_KIND_RANGE {
		return RangeKeyspace
	}
	return HashKeyspace
}

func listKeyspaces(ctx context.Context, call *execute.AdminCall) ([]*pb.KeyspaceListing, *execute.Failure) {
	response := new(pb.ListKeyspacesResponse)
	failure := call.Send(ctx, pb.MethodListKeyspaces, new(pb.ListKeyspacesRequest), response, execute.NoChange)
	isCatalog := func(listing *pb.KeyspaceListing) bool { return listing.GetKeyspace().GetName() == catalogKeyspace }
	return slices.DeleteFunc(response.GetKeyspaces(), isCatalog), failure
}

// findKeyspace looks a keyspace up, after waiting for a deletion in progress. It returns nil if there is none.
func findKeyspace(ctx context.Context, call *execute.AdminCall, name string) (*pb.Keyspace, *execute.Failure) {
	for {
		listings, failure := listKeyspaces(ctx, call)
		i := slices.IndexFunc(listings, func(listing *pb.KeyspaceListing) bool { return listing.GetKeyspace().GetName() == name })
		if failure != nil || i < 0 {
			return nil, failure
		}
		if found := listings[i].GetKeyspace(); found.GetState() != pb.KeyspaceState_KEYSPACE_STATE_DELETING {
			return found, nil
		}
		if failure := call.Pause(ctx, fmt.Sprintf("keyspace %q is still being deleted", name)); failure != nil {
			return nil, failure
		}
	}
}
