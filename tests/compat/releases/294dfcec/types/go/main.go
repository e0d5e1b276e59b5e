// Reads and assigns the public types that 0.1.2 added or changed. It is compiled, and never run.
//
// A struct converts only if it has the same fields in the same order, which literals without keys rely on.
package main

import (
	"context"

	. "example.com/kv"
)

func main() {}

var _ = Page(struct {
	Entries []Entry
	Cursor  string
}{})

var _ *int = &new(Delivery).Attempt
var _ Reason = ErrCursorMismatch

var _ func() ScanOrCountOption = UserKeysOnly
var _ ScanOption = *new(ScanOrCountOption)
var _ ScanOrCountOption = *new(Matching)
var _ ScanOrCountOption = *new(ReadMode)

var _ func(parts ...any) (string, error) = JoinKey
var _ func(parts ...any) (string, error) = KeyPrefix
var _ func(key string) ([]string, error) = SplitKey

var _ func(c *Client, ctx context.Context, of Keys, options ...ScanOrCountOption) (int64, error) = (*Client).CountWith
var _ func(c *Client, ctx context.Context, of Keys, cursor string, options ...ScanOption) (Page, error) = (*Client).ScanPage

var _ func(tx *Tx, key string, delta int64, options ...AddOption) = (*Tx).Add
var _ func(tx *Tx, ctx context.Context, key string, value []byte) error = (*Tx).PutKeepTTL
var _ func(tx *Tx, condition Condition) = (*Tx).Require
var _ func(tx *Tx, ctx context.Context, of Keys, limit ...Limit) ([]Entry, error) = (*Tx).ScanReverse
