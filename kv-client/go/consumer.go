// Membership in a consumer group, and the assignment of partitions to members.
//
// All members hold one shared lock, whose claims list them in join order. Invariants: members that see the same claims
// compute the same assignment, in every language; a member takes part only while the group has the definition that it
// joined with.

package kv

import (
	"cmp"
	"context"
	"errors"
	"iter"
	"slices"
	"sync"
	"time"
)

const (
	defaultPartitions   = 8
	defaultDeliverySize = 100
	// consumerBackoff is the pause before a member retries a failed step.
	consumerBackoff = time.Second
)

// ConsumerConfig configures [Client.Consumer]. A zero field selects its default.
type ConsumerConfig struct {
	// Prefix selects the keys to consume. Joining fails if the group exists with another prefix. By default, an
	// existing group keeps its prefix, and a new group consumes all keys.
	Prefix string
	// Partitions bounds the active members of a new group: 1 to 256. The default is 8.
	Partitions int
	// After starts a new group after the position of a watch of the same keys, instead of now.
	After Position
	// Owner is the member's display name.
	Owner Owner
	// TTL is the time after which an unresponsive member loses its partitions. The default is 10 s, the minimum 1 s.
	TTL time.Duration
	// DeliverySize is the target number of changes per delivery; a commit is never divided. The default is 100.
	DeliverySize int
}

// Consumer is a member of a consumer group. The members share the changes of a prefix, and the cluster stores their
// progress. It is safe for concurrent use; concurrent callers receive different partitions.
type Consumer struct {
	client *Client
	group  *storedGroup
	config ConsumerConfig
	// life ends with Leave, or with the client. left is closed once all locks have been released.
	life context.Context
	stop context.CancelFunc
	left chan struct{}
	// The channels are unbuffered, so that a reader can withdraw an offer when it loses its partition.
	deliveries chan *Delivery
	failures   chan error
	attempts   attempts
}

// membership lasts until the group is deleted or replaced, or the member leaves.
type membership struct {
	*Consumer
	// active ends with the membership.
	active context.Context
	end    context.CancelFunc

	// Only the goroutine of stay uses the remaining fields.
	assigned map[int]context.CancelFunc
	readers  sync.WaitGroup
}

// Consumer joins a consumer group, and creates the group if it does not exist. The context applies only to joining.
//
// A group keeps unacknowledged changes for the retention of its keyspace. The first group of a keyspace without
// retention sets it to one hour.
func (c *Client) Consumer(ctx context.Context, name string, config ConsumerConfig) (*Consumer, error) {
	config.Partitions = cmp.Or(config.Partitions, defaultPartitions)
	config.Owner = cmp.Or(config.Owner, thisProcess())
	config.TTL = cmp.Or(config.TTL, defaultClaimTTL)
	config.DeliverySize = cmp.Or(config.DeliverySize, defaultDeliverySize)
	if err := positive("ttl", config.TTL); err != nil {
		return nil, err
	}
	if config.DeliverySize < 0 {
		return nil, invalid("delivery_size", "must not be negative, is %d", config.DeliverySize)
	}
	group, err := c.defineGroup(ctx, name, config)
	if err != nil {
		return nil, err
	}
	m := &Consumer{
		client:     c,
		group:      group,
		config:     config,
		left:       make(chan struct{}),
		deliveries: make(chan *Delivery),
		failures:   make(chan error),
	}
	claim, err := m.join(ctx)
	if err != nil {
		return nil, err
	}
	m.life, m.stop = context.WithCancel(c.scope.Pool.Context())
	if !c.scope.Pool.Go(func(context.Context) { m.stay(claim) }) {
		close(m.left)
	}
	return m, nil
}

// Next waits for changes in one of this member's partitions. If a partition cannot be read, Next returns its error and
// may be called again: the other partitions continue. After [ErrPositionCollected], call [Client.ResetConsumer].
//
// It fails with [ErrNotFound] while the group is deleted, and with [ErrRefused] while a group with another prefix or
// number of partitions has its name: leave, and join that group.
func (m *Consumer) Next(ctx context.Context) (*Delivery, error) {
	for {
		if err := m.client.over(ctx); err != nil {
			return nil, err
		}
		if m.life.Err() != nil {
			return nil, foreseen(ErrClosed, "the consumer has left its group")
		}
		select {
		case delivery := <-m.deliveries:
			return delivery, nil
		case err := <-m.failures:
			return nil, err
		case <-ctx.Done():
		case <-m.life.Done():
		}
	}
}

// Deliveries iterates over the results of [Consumer.Next] until the member leaves or an error has been yielded. It
// releases each delivery at the end of the loop body, so unacknowledged changes are redelivered.
func (m *Consumer) Deliveries(ctx context.Context) iter.Seq2[*Delivery, error] {
	return func(yield func(*Delivery, error) bool) {
		process := func(delivery *Delivery) bool {
			defer delivery.Release()
			return yield(delivery, nil)
		}
		delivery, err := m.Next(ctx)
		for err == nil && process(delivery) {
			delivery, err = m.Next(ctx)
		}
		if err != nil && (!errors.Is(err, ErrClosed) || m.client.scope.Pool.Context().Err() != nil) {
			yield(nil, err)
		}
	}
}

// Leave leaves the group and waits until the member's partitions are released. Unacknowledged changes go to other
// members. If the context ends first, the release continues in the background.
func (m *Consumer) Leave(ctx context.Context) error {
	m.stop()
	select {
	case <-m.left:
		return nil
	case <-ctx.Done():
		return m.client.over(ctx)
	}
}

func (m *Consumer) claim(ctx context.Context, base, mode string) (*Lock, error) {
	request := lockRequest{mode: mode, owner: m.config.Owner, ttl: max(m.config.TTL, ttlMin)}
	return m.client.claim(ctx, "consumer "+m.group.Name, base, request)
}

// join adds a claim to the members, unless the group has been deleted or replaced.
func (m *Consumer) join(ctx context.Context) (*Lock, error) {
	claim, err := m.claim(ctx, m.group.membersKey(), modeShared)
	if err != nil {
		return nil, err
	}
	if err := m.client.checkGroup(ctx, m.group); err != nil {
		claim.abandon()
		return nil, err
	}
	return claim, nil
}

// stay serves one membership after another until the member leaves.
func (m *Consumer) stay(claim *Lock) {
	defer close(m.left)
	for ; claim != nil; claim = m.rejoin() {
		m.serve(claim)
	}
}

// rejoin waits until the group has this member's definition, and joins it. It returns nil once the member has left.
func (m *Consumer) rejoin() *Lock {
	for m.life.Err() == nil {
		// Checking first keeps a member of a deleted group from writing claims.
		if err := m.client.checkGroup(m.life, m.group); err != nil {
			m.backOff(m.life, err)
		} else if claim, err := m.join(m.life); err != nil {
			m.backOff(m.life, err)
		} else {
			return claim
		}
	}
	return nil
}

// serve updates the assignment, and replaces the member's claim if it expires. When the membership ends, serve releases
// all its locks.
func (m *Consumer) serve(claim *Lock) {
	current := &membership{Consumer: m, assigned: map[int]context.CancelFunc{}}
	current.active, current.end = context.WithCancel(m.life)
	for current.active.Err() == nil {
		err := m.client.followClaims(current.active, m.group.membersKey(), func(members []Claim) bool {
			index := slices.IndexFunc(members, claim.owns)
			current.assign(index, len(members))
			return index >= 0
		})
		if err != nil {
			m.backOff(current.active, err)
		} else if err := current.verifyGroup(current.active); err != nil {
			m.backOff(current.active, err)
		} else if replacement, err := m.join(current.active); err != nil {
			m.backOff(current.active, err)
		} else {
			claim = replacement
		}
	}
	// If the release fails, the claim expires.
	_ = claim.Release(context.Background())
	current.readers.Wait()
}

// verifyGroup ends the membership if the group has been deleted or replaced.
func (m *membership) verifyGroup(ctx context.Context) error {
	err := m.client.checkGroup(ctx, m.group)
	if errors.Is(err, ErrNotFound) || errors.Is(err, ErrRefused) {
		m.end()
	}
	return err
}

// assign starts and stops readers so that the member with this index, or -1 for none, reads its contiguous share.
func (m *membership) assign(index, members int) {
	for n := range m.group.Partitions {
		stop, running := m.assigned[n]
		if own := n*members/m.group.Partitions == index; own && !running {
			var ctx context.Context
			ctx, m.assigned[n] = context.WithCancel(m.active)
			m.readers.Go(func() { partition{m, n}.run(ctx) })
		} else if !own && running {
			stop()
			delete(m.assigned, n)
		}
	}
}

// backOff pauses after a failed step. Meanwhile it offers the error to Next, unless the error is transient.
func (m *Consumer) backOff(ctx context.Context, err error) {
	if ctx.Err() != nil {
		return
	}
	m.client.scope.Logger().Warn("kv: a consumer's step failed and will be retried", "consumer", m.group.Name, "error", err)
	pause, cancel := context.WithTimeout(ctx, consumerBackoff)
	defer cancel()
	if !errors.Is(err, ErrDeadlineExceeded) {
		select {
		case m.failures <- err:
		case <-pause.Done():
		}
	}
	<-pause.Done()
}
