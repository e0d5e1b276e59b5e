// Executes the driver commands that scan and count keys.

package main

import (
	"context"

	"example.com/kv"
)

func (c *command) countOptions() []kv.ScanOrCountOption {
	options := []kv.ScanOrCountOption{c.Read.mode(), kv.Matching(c.Pattern)}
	if c.UserKeysOnly {
		options = append(options, kv.UserKeysOnly())
	}
	return options
}

func (c *command) scanOptions() (options []kv.ScanOption) {
	for _, option := range c.countOptions() {
		options = append(options, option)
	}
	if c.Limit != nil {
		options = append(options, *c.Limit)
	}
	if c.Reverse {
		options = append(options, kv.Reverse())
	}
	if c.PageSize != nil {
		options = append(options, *c.PageSize)
	}
	if c.KeysOnly {
		options = append(options, kv.KeysOnly())
	}
	return options
}

func scan(ctx context.Context, client *kv.Client, c *command) (object, error) {
	keys, err := c.keys()
	if err != nil {
		return nil, err
	}
	all := []object{}
	for entry, err := range client.Scan(ctx, keys, c.scanOptions()...) {
		if err != nil {
			return nil, err
		}
		all = append(all, shown(&entry))
	}
	return object{"entries": all}, nil
}

func scanPage(ctx context.Context, client *kv.Client, c *command) (object, error) {
	keys, err := c.keys()
	if err != nil {
		return nil, err
	}
	page, err := client.ScanPage(ctx, keys, c.Cursor, c.scanOptions()...)
	done := object{"entries": shownEntries(page.Entries), "cursor": nil}
	if page.Cursor != "" {
		done["cursor"] = page.Cursor
	}
	return done, err
}

func count(ctx context.Context, client *kv.Client, c *command) (object, error) {
	keys, err := c.keys()
	if err != nil {
		return nil, err
	}
	count, err := client.CountWith(ctx, keys, c.countOptions()...)
	return object{"count": count}, err
}
