// Paginated range scans and counts across shards.
//
// Invariant: a key that exists throughout the scan is returned exactly once, even if shards split or merge.

package kv

import (
	"context"
	"errors"
	"iter"
	"math"
	"slices"

	"example.com/kv/internal/execute"
	"example.com/kv/internal/glob"
	"example.com/kv/internal/keys"
	"example.com/kv/internal/pb"
)

const (
	// defaultPageSize is small enough to be answered soon, and large enough to hide the round trip.
	defaultPageSize = 1000
	pageSizeMax     = 10_000
)

// ScanOption configures [Client.Scan] or [Client.ScanPage]: a [ReadMode], [Matching], [Limit], [PageSize], [Reverse],
// [KeysOnly] or [UserKeysOnly].
type ScanOption interface {
	applyToScan(*scan)
}

// Limit is the maximum number of entries that a scan returns.
type Limit int

// PageSize is the maximum number of entries per request, from 1 to 10,000. The default is 1,000.
type PageSize int

// Matching keeps only the keys that match a glob pattern with *, ?, [a-z], [^a] and backslash escapes. The empty pattern
// keeps all keys.
type Matching string

// ScanOrWatchOption configures either a scan or a watch.
type ScanOrWatchOption interface {
	ScanOption
	WatchOption
}

type keysOnly struct{}

// KeysOnly omits values.
func KeysOnly() ScanOrWatchOption {
	return keysOnly{}
}

type reverse struct{}

// Reverse returns keys in descending order. It requires a range keyspace.
func Reverse() ScanOption {
	return reverse{}
}

// ScanOrCountOption configures either a scan or [Client.CountWith]: a [ReadMode], [Matching] or [UserKeysOnly].
type ScanOrCountOption interface {
	ScanOption
	appliesToCount()
}

type userKeysOnly struct{}

// UserKeysOnly omits the internal rows of leases, locks, consumer groups and replication. The call fails with
// [ErrRefused] if a node is too old to omit them.
func UserKeysOnly() ScanOrCountOption {
	return userKeysOnly{}
}

func (ReadMode) appliesToCount()     {}
func (Matching) appliesToCount()     {}
func (userKeysOnly) appliesToCount() {}

func (userKeysOnly) applyToScan(s *scan) { s.userKeysOnly = true }
func (reverse) applyToScan(s *scan)      { s.reverse = true }
func (m ReadMode) applyToScan(s *scan)   { s.mode = m }
func (p Matching) applyToScan(s *scan)   { s.pattern = string(p) }
func (n Limit) applyToScan(s *scan)      { s.limit = int(n) }
func (n PageSize) applyToScan(s *scan)   { s.pageSize = int(n) }
func (keysOnly) applyToScan(s *scan)     { s.keysOnly = true }

type scan struct {
	client          *Client
	of              Keys
	pattern         string
	mode            ReadMode
	limit, pageSize int
	keysOnly        bool
	userKeysOnly    bool
	reverse         bool
	countOnly       bool
	// reserve holds the keys for a transaction.
	reserve uint64

	layout keys.Layout
	// left are the encoded keys whose shards were not read to their end, and cursor is the last that a node gave. A node
	// begins at the later of both, so they stay right when shards split in between.
	left   keys.Range
	cursor []byte
	done   bool
	// hasRead is set after the first page, from when the scan must stay in the keyspace of its layout.
	hasRead bool
}

// Scan returns an iterator that fetches pages on demand and stops after yielding an error. Each page is a separate
// request, so use [At] for a consistent view.
//
// A range keyspace returns keys in order. A hash keyspace, such as the default one, orders them by slot, so only keys
// with the same {tag} are in key order.
func (c *Client) Scan(ctx context.Context, of Keys, options ...ScanOption) iter.Seq2[Entry, error] {
	return func(yield func(Entry, error) bool) {
		s := scan{client: c, of: of, limit: math.MaxInt, pageSize: defaultPageSize}
		for _, option := range options {
			option.applyToScan(&s)
		}
		err := s.begin(ctx)
		for given := 0; err == nil && !s.done; {
			var page []*pb.KeyValue
			page, err = s.page(ctx)
			for _, found := range s.matching(page) {
				if given++; !yield(*entryOf(found), nil) || given == s.limit {
					return
				}
			}
		}
		if err != nil {
			yield(Entry{}, err)
		}
	}
}

func (c *Client) scanAll(ctx context.Context, of Keys) ([]Entry, error) {
	var entries []Entry
	for entry, err := range c.Scan(ctx, of) {
		if err != nil {
			return nil, err
		}
		entries = append(entries, entry)
	}
	return entries, nil
}

// Count returns the number of keys without transferring them. It may take several requests, so use [At] for a
// consistent count.
func (c *Client) Count(ctx context.Context, of Keys, mode ...ReadMode) (int64, error) {
	return c.CountMatching(ctx, of, "", mode...)
}

// CountMatching is like [Client.Count], for the keys that match a pattern. See [Matching].
func (c *Client) CountMatching(ctx context.Context, of Keys, pattern string, mode ...ReadMode) (int64, error) {
	return c.CountWith(ctx, of, Matching(pattern), lastMode(mode))
}

// CountWith is like [Client.Count], with options such as [UserKeysOnly].
func (c *Client) CountWith(ctx context.Context, of Keys, options ...ScanOrCountOption) (int64, error) {
	s := scan{client: c, of: of, limit: math.MaxInt, pageSize: pageSizeMax, keysOnly: true, countOnly: true}
	for _, option := range options {
		option.applyToScan(&s)
	}
	if err := s.begin(ctx); err != nil {
		return 0, err
	}
	var count int64
	for !s.done {
		page, err := s.pageOfAllShards(ctx)
		if err != nil {
			return 0, err
		}
		// An older node returns the entries instead of their count.
		count += int64(page.GetCount()) + int64(len(s.matching(page.GetEntries())))
	}
	return count, nil
}

// matching applies the pattern, which older nodes ignore.
func (s *scan) matching(entries []*pb.KeyValue) []*pb.KeyValue {
	if s.pattern == "" {
		return entries
	}
	pattern := glob.New(s.pattern)
	return slices.DeleteFunc(entries, func(entry *pb.KeyValue) bool { return !pattern.Matches(entry.GetKey()) })
}

func (s *scan) begin(ctx context.Context) error {
	if s.pageSize < 1 || s.pageSize > pageSizeMax {
		return invalid("page_size", "must be between 1 and %d, is %d", pageSizeMax, s.pageSize)
	}
	if s.limit < 0 {
		return invalid("limit", "must not be negative, is %d", s.limit)
	}
	if err := s.mode.check(); err != nil {
		return err
	}
	known, failure := s.client.scope.Routes(ctx)
	if failure != nil {
		return failed(failure)
	}
	var together bool
	s.layout, s.done = known.Layout, s.limit == 0 || s.of.bounds().IsEmpty()
	if s.left, together = s.layout.EncodeRange(s.of.bounds()); !together {
		s.left = s.layout.Whole()
	}
	return nil
}

// pageOfAllShards reads the next page, and leaves it to the node to go from shard to shard.
func (s *scan) pageOfAllShards(ctx context.Context) (*pb.ScanResponse, error) {
	target := execute.Target{Key: s.of.first, AllShards: true}
	page, err := ask(ctx, s.client, s.mode.kind(), target, (*pb.PipelineReply).GetScan, s.message(nil))
	if err != nil {
		return nil, err
	}
	if err := s.checkConfirmed(page); err != nil {
		return nil, err
	}
	s.cursor = page.GetCursor()
	s.done = len(s.cursor) == 0
	return page, nil
}

// checkConfirmed fails if an older node has ignored an option that the client cannot apply itself.
func (s *scan) checkConfirmed(page *pb.ScanResponse) error {
	switch {
	case s.reverse && !page.GetReverse():
		return unsupported("scan in reverse")
	case s.userKeysOnly && !page.GetUserKeysOnly():
		return unsupported("omit internal rows")
	default:
		return nil
	}
}

// page reads the next one, which may be empty before the end.
func (s *scan) page(ctx context.Context) ([]*pb.KeyValue, error) {
	if s.reverse {
		page, err := s.pageOfAllShards(ctx)
		return page.GetEntries(), err
	}
	entries, err := s.pageOfOneShard(ctx)
	// The timestamp of a snapshot could show a recreated keyspace as empty.
	mayReplan := !s.hasRead && s.mode.consistency != pb.Consistency_CONSISTENCY_SNAPSHOT
	s.hasRead = true
	if !mayReplan || !errors.Is(err, ErrRefused) || !s.client.scope.IsRecreated(s.layout.Keyspace) {
		return entries, err
	}
	if err := s.begin(ctx); err != nil {
		return nil, err
	}
	return s.pageOfOneShard(ctx)
}

func (s *scan) pageOfOneShard(ctx context.Context) ([]*pb.KeyValue, error) {
	target := execute.Target{Key: s.left.Start, Encoded: true}
	answer, failure := s.client.scope.Execute(ctx, s.mode.kind(), target, s.message([]byte(s.left.Start)))
	if failure != nil {
		return nil, failed(failure)
	}
	reply, route := answer.Reply, answer.Route
	if reply.GetScan() == nil {
		return nil, unexpected(execute.Read)
	}
	if err := s.checkConfirmed(reply.GetScan()); err != nil {
		return nil, err
	}
	entries := reply.GetScan().GetEntries()
	// A shard that was merged meanwhile with one that was read before answers for that one too.
	for len(entries) > 0 && s.layout.Encode(string(entries[0].GetKey())) < s.left.Start {
		entries = entries[1:]
	}
	// Older nodes do not state the covered range.
	end := route.Range.End
	if covered := reply.GetScan().GetCovered(); covered != nil {
		end = string(covered.GetEnd())
	}
	switch {
	case len(reply.GetScan().GetCursor()) > 0:
		s.cursor = reply.GetScan().GetCursor()
	case end != "" && s.left.Contains(end):
		s.left.Start = end
	default:
		s.done = true
	}
	return entries, nil
}

// message returns the request for the next page. routeKey is nil unless the client chooses the shard.
func (s *scan) message(routeKey []byte) execute.Message {
	return func(header *pb.RequestHeader) *pb.PipelineCall {
		header.Reserve = s.reserve
		request := &pb.ScanRequest{
			Header:       header,
			Cursor:       s.cursor,
			RouteKey:     routeKey,
			Read:         s.mode.message(),
			Pattern:      []byte(s.pattern),
			PageSize:     int32(min(s.pageSize, s.limit)),
			KeysOnly:     s.keysOnly,
			UserKeysOnly: s.userKeysOnly,
			Reverse:      s.reverse,
			CountOnly:    s.countOnly,
		}
		if s.of.form == formPrefix {
			request.Prefix = []byte(s.of.first)
		} else {
			request.Start, request.End = []byte(s.of.first), []byte(s.of.end)
		}
		return &pb.PipelineCall{Request: &pb.PipelineCall_Scan{Scan: request}}
	}
}
