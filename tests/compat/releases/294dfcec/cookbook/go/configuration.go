// Live configuration: keeps settings in memory and updates them with a watch.

package main

import (
	"context"
	"errors"
	"fmt"

	"example.com/kv"
)

// settings are all keys that begin with "config:".
type settings struct {
	client  *kv.Client
	changes *kv.Watcher
	entries map[string]kv.Entry
}

func configuration(ctx context.Context, client *kv.Client) error {
	if _, err := client.Put(ctx, "config:timeout", []byte("30")); err != nil {
		return err
	}
	s := settings{client: client}
	defer s.close()
	if err := s.load(ctx); err != nil {
		return err
	}
	s.show()
	for _, change := range []kv.Operation{kv.Put("config:timeout", []byte("60")), kv.Delete("config:timeout")} {
		before := s.entries["config:timeout"].Version
		if _, err := client.Batch(ctx, change); err != nil {
			return err
		}
		for s.entries["config:timeout"].Version == before {
			if err := s.follow(ctx); err != nil {
				return err
			}
		}
		s.show()
	}
	return nil
}

// load starts the watch before it scans, so that nothing is missed in between.
func (s *settings) load(ctx context.Context) (err error) {
	s.close()
	if s.changes, err = s.client.Watch(ctx, kv.Prefix("config:")); err != nil {
		return err
	}
	s.entries = map[string]kv.Entry{}
	for entry, err := range s.client.Scan(ctx, kv.Prefix("config:")) {
		if err != nil {
			return err
		}
		s.entries[entry.Key] = entry
	}
	return nil
}

// follow waits for the next commit, and applies the changes that are newer than the scan.
func (s *settings) follow(ctx context.Context) error {
	commit, err := s.changes.Next(ctx)
	if errors.Is(err, kv.ErrPositionCollected) {
		return s.load(ctx)
	}
	for _, event := range commit.Events {
		switch {
		case event.Version <= s.entries[event.Key].Version:
		case event.Deleted:
			delete(s.entries, event.Key)
		default:
			s.entries[event.Key] = event.Entry
		}
	}
	return err
}

func (s *settings) show() {
	if entry, ok := s.entries["config:timeout"]; ok {
		fmt.Printf("timeout is %s\n", entry.Value)
	} else {
		fmt.Println("timeout is not set")
	}
}

func (s *settings) close() {
	if s.changes != nil {
		s.changes.Close()
	}
}
