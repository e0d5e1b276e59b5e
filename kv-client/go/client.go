// Package kv is the Go client for the kv store: reads, writes, transactions, watches, leases, locks, elections and
// consumer groups.
//
// A [Client] routes each request to its shard's leader, follows elections and splits, and retries until the request
// succeeds or times out. A write is never applied twice, however often it is retried.
//
// Keys are strings and values are byte slices; both may hold any bytes. The client does not retain slices passed to it,
// and the caller owns the slices that it returns.
//
// A request ends at its context's deadline, or after one minute at most. Without a deadline, the timeout is 5 s; see
// [WithTimeout]. Errors have the type [*Error], which reports whether a write may have been applied.
package kv

import (
	"context"
	"fmt"
	"strings"

	"example.com/kv/internal/execute"
	"example.com/kv/internal/pb"
)

// LibraryVersion is the version of this client library.
const LibraryVersion = "0.1.2"

// Client accesses one keyspace of a cluster. It is safe for concurrent use. A program needs only one, because
// concurrent calls are batched over shared connections.
type Client struct {
	scope *execute.Scope
	// ownsConnections is false for a handle from Keyspace.
	ownsConnections bool
}

// Connect creates a client and waits until it has reached the cluster. Each endpoint is a node's host:port, or a
// comma-separated list of them; one reachable node is enough. The context applies only to connecting.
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

// New creates a client that connects on first use, for programs that may start before their cluster.
func New(endpoints []string, options ...Option) (*Client, error) {
	s, err := configure(endpoints, options)
	if err != nil {
		return nil, err
	}
	return &Client{scope: execute.NewCore(s.Options).Keyspace(execute.DefaultKeyspace), ownsConnections: true}, nil
}

// Keyspace returns a handle for another keyspace, which need not exist yet. The handle uses this client's connections,
// and works until the client from [Connect] or [New] is closed.
func (c *Client) Keyspace(name string) *Client {
	if name == "" {
		name = execute.DefaultKeyspace
	}
	return &Client{scope: c.scope.Keyspace(name)}
}

// ClusterID returns the cluster's id, or "" if it is not known yet.
func (c *Client) ClusterID() string {
	return c.scope.Cluster()
}

// Close fails pending calls with [ErrClosed], and waits for all connections and goroutines to end. Leases and locks
// that are still held are left to expire. Close is idempotent. On a handle from [Client.Keyspace], it does nothing.
func (c *Client) Close() {
	if c.ownsConnections {
		c.scope.Pool.Close()
	}
}

// String names the keyspace and the endpoints.
func (c *Client) String() string {
	return fmt.Sprintf("keyspace %q at %s", c.scope.Name, strings.Join(c.scope.Endpoints(), ","))
}

// ask executes a request, and picks its response out of the reply.
func ask[R any](ctx context.Context, c *Client, kind execute.Kind, target execute.Target, pick func(*pb.PipelineReply) *R, message execute.Message) (*R, error) {
	answer, failure := c.scope.Execute(ctx, kind, target, message)
	return responseOf(answer, failure, kind, pick)
}

// responseOf returns the response that pick finds in an answer, or the request's error.
func responseOf[R any](answer execute.Answer, failure *execute.Failure, kind execute.Kind, pick func(*pb.PipelineReply) *R) (*R, error) {
	if failure != nil {
		return nil, failed(failure)
	}
	if response := pick(answer.Reply); response != nil {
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
