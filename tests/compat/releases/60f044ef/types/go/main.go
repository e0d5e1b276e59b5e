// Reads and assigns the public types that 0.1.1 (60f044ef) added or changed. It is compiled, and never run.
//
// A struct converts only if it has the same fields in the same order, which literals without keys rely on.
package main

import (
	"context"
	"time"

	. "example.com/kv"
)

func main() {}

var (
	_ AddOption
	_ = Added(struct {
		Result
		Values []int64
	}{})
	_                                                                                             = (*int64)(new(AtLeast))
	_                                                                                             = (*int64)(new(AtMost))
	_ func(c *Client, ctx context.Context, steps ...Step) (Added, error)                          = (*Client).BatchWithValues
	_ func(c *Client, ctx context.Context, name string, options KeyspaceOptions) (*Client, error) = (*Client).CreateKeyspaceWithoutFastFailover
	_ func(c *Client, ctx context.Context, keep time.Duration) (PinnedSnapshot, error)            = (*Client).PinSnapshot
	_ func(c *Client, ctx context.Context, snapshot PinnedSnapshot) error                         = (*Client).ReleaseSnapshot
	_ func(key string, delta int64, options ...AddOption) Operation                               = Add
	_ *OutOfBoundsError
	_ *string                          = &new(OutOfBoundsError).Key
	_ *int                             = &new(OutOfBoundsError).Operation
	_ *int64                           = &new(OutOfBoundsError).Current
	_ func(e *OutOfBoundsError) string = (*OutOfBoundsError).Error
	_ func(e *OutOfBoundsError) error  = (*OutOfBoundsError).Unwrap
	_                                  = PinnedSnapshot(struct {
		At    Version
		PinID uint64
	}{})
	_ Reason    = ErrOutOfBounds
	_ AddOption = *new(AtLeast)
	_ AddOption = *new(AtMost)
	_ AddOption = *new(Expiry)
)
