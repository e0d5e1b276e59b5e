// The driver's commands for elections and consumer groups.

package main

import (
	"context"
	"iter"
	"sync/atomic"

	"example.com/kv"
)

// member is a consumer with its latest delivery.
type member struct {
	*kv.Consumer
	delivery atomic.Pointer[kv.Delivery]
}

func shownLeader(leader *kv.Leader, err error) (object, error) {
	if leader == nil {
		return object{"leader": nil}, err
	}
	return object{"leader": object{"value": leader.Value, "token": decimal(leader.Token)}}, nil
}

func (d *driver) observe(ctx context.Context, c *command) {
	ctx, cancel := context.WithCancel(ctx)
	// The iterator's own stop function must not run during a pending call, so the context ends it instead.
	next, _ := iter.Pull2(d.client(c).Election(c.Name).Observe(ctx))
	d.stops.put(c.Watch, cancel)
	d.observers.put(c.Watch, func() (object, error) {
		leader, err, _ := next()
		if ctx.Err() != nil {
			return shownLeader(nil, nil)
		}
		return shownLeader(leader, err)
	})
}

func (d *driver) consume(ctx context.Context, c *command) error {
	var config kv.ConsumerConfig
	if c.Prefix != nil {
		config.Prefix = string(*c.Prefix)
	}
	if c.Partitions != nil {
		if config.Partitions = *c.Partitions; config.Partitions == 0 {
			return unsayable("partitions: 0 selects the default")
		}
	}
	if c.TTL != nil {
		config.TTL = c.TTL.duration()
	}
	consumer, err := d.client(c).Consumer(ctx, c.Name, config)
	if err == nil {
		d.members.put(c.Consumer, &member{Consumer: consumer})
	}
	return err
}

func (m *member) receive(ctx context.Context) (object, error) {
	if previous := m.delivery.Load(); previous != nil {
		previous.Release()
	}
	delivery, err := m.Next(ctx)
	if err != nil {
		return nil, err
	}
	m.delivery.Store(delivery)
	return object{"events": shownEvents(delivery.Events), "attempt": delivery.Attempt}, nil
}
