// Package kv is the client of the kv store: data, transactions, watches, leases and locks.
//
// A [Client] finds the leader of each shard, follows elections and splits, and sends a request again until it succeeds
// or its time is up. A write is applied once, however often it is sent.
//
// Keys are strings and values are byte slices; both may hold any bytes. The client keeps no slice that it is given, and
// those that it returns are the caller's.
//
// A request ends at the deadline of its context, after a minute at most; without a deadline it has 5 s, see
// [WithTimeout]. Failures are of the type [*Error], which tells whether a write may have been applied.
package kv

import (
	"context"
	"fmt"
	"strings"

	"example.com/kv/internal/execute"
	"example.com/kv/internal/pb"
)

// Client works on one keyspace of a cluster. It is safe for concurrent use, and a program needs only one: calls that
// wait together share a message.
type Client struct {
	scope *execute.Scope
}

// Connect makes a client and waits until it has reached the cluster. Endpoints are host:port of nodes, also several in
// one string with commas; any one that answers is enough. The context is for connecting alone.
func Connect(ctx context.Context, endpoints []string, options ...Option) (*Client, error) {
	c, err := New(endpoints, options...)
	if err != nil {
		return nil, err
	}
	if failure := c.scope.Reach(ctx); failure != nil {
		c.Close()
		return nil, failed(failure)
	}
	return c, nil
}

// New makes a client that connects when it is first used, for programs that may start before their cluster.
func New(endpoints []string, options ...Option) (*Client, error) {
	s, err := configure(endpoints, options)
	if err != nil {
		return nil, err
	}
	return &Client{execute.NewCore(s.Options).Keyspace(execute.DefaultKeyspace)}, nil
}

// Keyspace gives a client for another keyspace, which need not exist yet. Both share their connections, and closing
// either closes both.
func (c *Client) Keyspace(name string) *Client {
	if name == "" {
		name = execute.DefaultKeyspace
	}
	return &Client{c.scope.Keyspace(name)}
}

// ClusterID is the id of the cluster, once a node has told it.
func (c *Client) ClusterID() string {
	return c.scope.Cluster()
}

// Close fails what is in flight with [ErrClosed], and waits until connections and goroutines have ended. Leases and
// locks that are still held expire by themselves. It may be called again.
func (c *Client) Close() {
	c.scope.Pool.Close()
}

// String names the keyspace and the endpoints.
func (c *Client) String() string {
	return fmt.Sprintf("keyspace %q at %s", c.scope.Name, strings.Join(c.scope.Endpoints(), ","))
}

// ask executes a request, and picks its response out of the reply.
func ask[R any](ctx context.Context, c *Client, kind execute.Kind, target execute.Target, pick func(*pb.PipelineReply) *R, message execute.Message) (*R, error) {
	reply, _, failure := c.scope.Execute(ctx, kind, target, message)
	if failure != nil {
		return nil, failed(failure)
	}
	if response := pick(reply); response != nil {
		return response, nil
	}
	return nil, unexpected(kind)
}

// request bounds several requests that make up one call by the time of one.
func (c *Client) request(ctx context.Context) (context.Context, context.CancelFunc) {
	return context.WithDeadline(ctx, c.scope.Deadline(ctx))
}

// over tells why nothing more is to be asked under this context; nil if it may be.
func (c *Client) over(ctx context.Context) error {
	if failure := c.scope.Over(ctx); failure != nil {
		return failed(failure)
	}
	return nil
}
