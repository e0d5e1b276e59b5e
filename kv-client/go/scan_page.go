// Pages of a scan, with cursors from which another request, process or language continues.

package kv

import (
	"context"
	"encoding/base64"
)

const defaultPageLimit = 100

// Page is a result of [Client.ScanPage].
type Page struct {
	// Entries has fewer entries than the limit only on the last page, which may be empty.
	Entries []Entry
	// Cursor continues the scan, and is safe in a URL. It is empty on the last page.
	Cursor string
}

// ScanPage returns one page of a scan, in either kind of keyspace. The cursor is empty for the first page, and then that
// of the previous page, which may come from any process. [Limit] is the size of the page, from 1 to 10,000, and 100 by
// default. A cursor of other keys or options fails with [ErrCursorMismatch]; only the limit may change.
func (c *Client) ScanPage(ctx context.Context, of Keys, cursor string, options ...ScanOption) (Page, error) {
	s := scan{client: c, of: of, limit: defaultPageLimit, pageSize: pageSizeMax}
	for _, option := range options {
		option.applyToScan(&s)
	}
	if s.limit < 1 || s.limit > pageSizeMax {
		return Page{}, invalid("limit", "must be between 1 and %d, is %d", pageSizeMax, s.limit)
	}
	var err error
	if s.cursor, err = decodeCursor(cursor); err != nil {
		return Page{}, err
	}
	ctx, cancel := c.request(ctx)
	defer cancel()
	if err := s.begin(ctx); err != nil || s.done {
		return Page{}, err
	}
	var page Page
	for !s.done && s.limit > 0 {
		response, err := s.pageOfAllShards(ctx)
		if err != nil {
			return Page{}, err
		}
		for _, found := range s.matching(response.GetEntries()) {
			page.Entries = append(page.Entries, *entryOf(found))
			s.limit--
		}
	}
	page.Cursor = encodeCursor(s.cursor)
	return page, nil
}

func encodeCursor(cursor []byte) string {
	return base64.RawURLEncoding.EncodeToString(cursor)
}

func decodeCursor(text string) ([]byte, error) {
	cursor, err := base64.RawURLEncoding.DecodeString(text)
	// The decoder ignores line breaks and unused bits.
	if err != nil || encodeCursor(cursor) != text {
		return nil, invalid("cursor", "is not the cursor of a page")
	}
	return cursor, nil
}
