// The stored state of a consumer group, in the format that the clients of all languages share.
//
//	consumer:{NAME}           the number of partitions, a space, and the watched prefix
//	consumer:{NAME}:part:N    the acknowledged position of partition N
//	consumer:{NAME}:members   a shared lock that all members hold
//	consumer:{NAME}:reader:N  an exclusive lock that the reader of partition N holds
//
// Membership is in consumer.go, and reading in consumer_partition.go.

package kv

import (
	"bytes"
	"context"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"example.com/kv/internal/keys"
	"example.com/kv/internal/pb"
	"golang.org/x/sync/errgroup"
)

const (
	consumerPrefix = "consumer:{"
	partitionsMax  = 256
)

// stateKey matches the keys that groups use. Other keys with their prefix are an application's.
var stateKey = regexp.MustCompile(`^consumer:\{[^{}]+\}(:part:[0-9]+|:(members|reader:[0-9]+)(:[0-9a-fA-F]{16})?)?$`)

// deliverable omits the state of groups from one commit, or each acknowledgement would cause a delivery. Unlike an
// application's key of the same form, a definition changes together with its first position.
func deliverable(commit []Event) []Event {
	state := map[string]bool{}
	for _, event := range commit {
		if stateKey.MatchString(event.Key) {
			state[event.Key] = true
		}
	}
	return slices.DeleteFunc(slices.Clone(commit), func(event Event) bool {
		return state[event.Key] && (!strings.HasSuffix(event.Key, "}") || state[event.Key+":part:0"])
	})
}

// ConsumerGroup is the definition of a consumer group.
type ConsumerGroup struct {
	Name string
	// Prefix is empty if the group consumes all keys.
	Prefix     string
	Partitions int
}

func groupKey(name string) string { return consumerPrefix + name + "}" }

func (g ConsumerGroup) key() string              { return groupKey(g.Name) }
func (g ConsumerGroup) membersKey() string       { return g.key() + ":members" }
func (g ConsumerGroup) positionKey(n int) string { return fmt.Sprint(g.key(), ":part:", n) }
func (g ConsumerGroup) readerKey(n int) string   { return fmt.Sprint(g.key(), ":reader:", n) }

// storedGroup is a group with the exact value that defines it. The value, and not its version, identifies a group: if
// the group is restored or created again with the same value, its members continue from the stored positions.
type storedGroup struct {
	ConsumerGroup
	definition []byte
}

func (g *storedGroup) isUnchanged() Condition {
	return IfValue(g.key(), g.definition)
}

// checkGroup fails with [ErrNotFound] if the group was deleted, and with [ErrRefused] if another has its name.
func (c *Client) checkGroup(ctx context.Context, group *storedGroup) error {
	switch entry, err := c.Get(ctx, group.key()); {
	case err != nil:
		return err
	case entry == nil:
		return group.errDeleted()
	case !bytes.Equal(entry.Value, group.definition):
		const why = "consumer %q was deleted and created again with another prefix or number of partitions: leave it and join again"
		return foreseen(ErrRefused, fmt.Sprintf(why, group.Name))
	default:
		return nil
	}
}

func (g *storedGroup) errDeleted() error {
	return foreseen(ErrNotFound, fmt.Sprintf("consumer %q was deleted", g.Name))
}

// parseGroup returns nil unless the entry is a group's definition.
func parseGroup(entry Entry) *storedGroup {
	name, _, _ := strings.Cut(strings.TrimPrefix(entry.Key, consumerPrefix), "}")
	number, prefix, found := strings.Cut(string(entry.Value), " ")
	partitions, err := strconv.Atoi(number)
	if entry.Key != groupKey(name) || !found || err != nil || partitions < 1 || partitions > keys.Slots {
		return nil
	}
	return &storedGroup{ConsumerGroup{name, prefix, partitions}, entry.Value}
}

// readGroup returns nil if the group does not exist.
func (c *Client) readGroup(ctx context.Context, name string) (*storedGroup, error) {
	if name == "" || strings.ContainsAny(name, "{}") {
		return nil, invalid("name", "a consumer's name must not be empty or contain braces, is %q", name)
	}
	entry, err := c.Get(ctx, groupKey(name))
	if entry == nil {
		return nil, err
	}
	if group := parseGroup(*entry); group != nil {
		return group, nil
	}
	return nil, invalid("name", "key %s is not a valid consumer definition", entry.Key)
}

// defineGroup reads a group's definition, and creates the group if it does not exist.
func (c *Client) defineGroup(ctx context.Context, name string, config ConsumerConfig) (*storedGroup, error) {
	for {
		group, err := c.readGroup(ctx, name)
		switch {
		case group != nil && config.Prefix != "" && config.Prefix != group.Prefix:
			return nil, invalid("prefix", "consumer %q watches the prefix %q, not %q", name, group.Prefix, config.Prefix)
		case group != nil || err != nil:
			return group, err
		case config.Partitions < 1 || config.Partitions > partitionsMax:
			return nil, invalid("partitions", "must be between 1 and %d, is %d", partitionsMax, config.Partitions)
		}
		definition := fmt.Appendf(nil, "%d %s", config.Partitions, config.Prefix)
		group = &storedGroup{ConsumerGroup{name, config.Prefix, config.Partitions}, definition}
		created, err := c.startGroup(ctx, group, config.After, IfAbsent(group.key()), Put(group.key(), definition))
		if created || err != nil {
			return group, err
		}
	}
}

// partitionsAtOnceMax is how many partitions look up their start position at a time.
const partitionsAtOnceMax = 16

// startGroup stores the start positions of all partitions in one batch with the given steps.
func (c *Client) startGroup(ctx context.Context, group *storedGroup, after Position, steps ...Step) (applied bool, err error) {
	positions := make([]Step, group.Partitions)
	watches, watching := errgroup.WithContext(ctx)
	watches.SetLimit(partitionsAtOnceMax)
	for n := range positions {
		watches.Go(func() error {
			watcher, err := c.watchPartition(watching, group, n, after, KeysOnly())
			if err != nil {
				return err
			}
			defer watcher.Close()
			positions[n] = Put(group.positionKey(n), watcher.Position())
			return nil
		})
	}
	if err := watches.Wait(); err != nil {
		return false, err
	}
	result, err := c.Batch(ctx, append(steps, positions...)...)
	return result.Applied, err
}

// watchPartition watches the hash slots of one partition. An empty position means now.
func (c *Client) watchPartition(ctx context.Context, group *storedGroup, n int, after Position, options ...WatchOption) (*Watcher, error) {
	if len(after) > 0 {
		options = append(options, After(after))
	}
	firstSlot := func(n int) uint32 { return uint32(keys.Slots * n / group.Partitions) }
	slots := watchOption(func(w *Watcher) error {
		w.slots = &pb.SlotRange{First: firstSlot(n), Last: firstSlot(n+1) - 1}
		return nil
	})
	return c.Watch(ctx, Prefix(group.Prefix), append(options, slots)...)
}

// Consumers lists the consumer groups of the keyspace, sorted by name.
func (c *Client) Consumers(ctx context.Context) ([]ConsumerGroup, error) {
	entries, err := c.scanAll(ctx, Prefix(consumerPrefix))
	var groups []ConsumerGroup
	for _, entry := range entries {
		if group := parseGroup(entry); group != nil {
			groups = append(groups, group.ConsumerGroup)
		}
	}
	slices.SortFunc(groups, func(a, b ConsumerGroup) int { return strings.Compare(a.Name, b.Name) })
	return groups, err
}

// ResetConsumer moves a consumer group, including its running members, to the position of a watch of the same keys, or
// to the current time if the position is nil.
func (c *Client) ResetConsumer(ctx context.Context, name string, after Position) (exists bool, err error) {
	group, err := c.readGroup(ctx, name)
	if group == nil {
		return false, err
	}
	return c.startGroup(ctx, group, after, group.isUnchanged())
}

// DeleteConsumer deletes a consumer group. It fails with [ErrRefused] if the group has members.
func (c *Client) DeleteConsumer(ctx context.Context, name string) (deleted bool, err error) {
	group, err := c.readGroup(ctx, name)
	if group == nil {
		return false, err
	}
	entries, err := c.scanAll(ctx, Prefix(group.key()))
	if err != nil || len(entries) == 0 {
		return false, err
	}
	steps := []Step{group.isUnchanged()}
	for _, entry := range entries {
		if claimKeys(group.membersKey()).bounds().Contains(entry.Key) {
			return false, foreseen(ErrRefused, fmt.Sprintf("consumer %q has members: stop them first", name))
		}
		if stateKey.MatchString(entry.Key) {
			steps = append(steps, Delete(entry.Key))
		}
	}
	result, err := c.Batch(ctx, steps...)
	return result.Applied, err
}
