// The parts of consumer groups that the conformance driver does not reach, against a real node.

package kv_test

import (
	"context"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"testing"
	"time"

	"example.com/kv"
)

func startRealNode(t *testing.T) *kv.Client {
	return connectToRealNode(t, launchRealNode(t))
}

// launchRealNode runs the kv-node beside kv-spec as a cluster of its own, and returns its address.
func launchRealNode(t *testing.T) string {
	// Outgoing connections use 127.0.0.1, so they cannot take the port that is freed here.
	listener := must(net.Listen("tcp", "127.0.83.1:0"))
	address := listener.Addr().String()
	succeeds(t, listener.Close())
	program := exec.Command(filepath.Join(filepath.Dir(os.Getenv("KV_SPEC")), "kv-node"), "--bootstrap",
		"--data-dir="+t.TempDir(), "--listen="+address, "--http-listen=127.0.83.2:0", "--memory-budget=512MiB")
	program.Stderr = t.Output()
	succeeds(t, program.Start())
	t.Cleanup(func() {
		succeeds(t, program.Process.Kill())
		_ = program.Wait()
	})
	return address
}

func connectToRealNode(t *testing.T, address string) *kv.Client {
	client := must(kv.New([]string{address}, patient()...))
	t.Cleanup(client.Close)
	eventually(t, func() bool { return errorOf(client.Get(t.Context(), "a")) == nil })
	return client
}

func TestConsumerGroups(t *testing.T) {
	client := startRealNode(t)
	ctx, cancel := context.WithTimeout(t.Context(), 2*patience)
	defer cancel()
	join := func(name string) *kv.Consumer {
		return must(client.Consumer(ctx, name, kv.ConsumerConfig{Prefix: name, Partitions: 1, TTL: 10 * patience, DeliverySize: 1}))
	}
	put := func(keys ...string) {
		for _, key := range keys {
			must(client.Put(ctx, key, nil))
		}
	}
	receive := func(t *testing.T, member *kv.Consumer, key string) *kv.Delivery {
		t.Helper()
		delivery := must(member.Next(ctx))
		equal(t, len(delivery.Events), 1)
		equal(t, delivery.Events[0].Key, key)
		return delivery
	}

	t.Run("a group is listed, reset and deleted", func(t *testing.T) {
		member := join("a")
		equal(t, fmt.Sprint(must(client.Consumers(ctx))), "[{a a 1}]")
		put("a1")
		skipped := receive(t, member, "a1")
		equal(t, must(client.ResetConsumer(ctx, "a", nil)), true)
		fails(t, errorOf(skipped.AcknowledgeWith(ctx, kv.Put("result:a", nil))), kv.ErrRefused, kv.NotApplied)
		equal(t, must(client.Get(ctx, "result:a")), nil)
		put("a2")
		receive(t, member, "a2")
		fails(t, errorOf(client.DeleteConsumer(ctx, "a")), kv.ErrRefused, kv.NotApplied)
		succeeds(t, member.Leave(ctx))
		fails(t, errorOf(member.Next(ctx)), kv.ErrClosed, kv.NotApplied)
		equal(t, must(client.DeleteConsumer(ctx, "a")), true)
		equal(t, must(client.DeleteConsumer(ctx, "a")), false)
	})

	t.Run("changes are redelivered until a batch or transaction acknowledges them", func(t *testing.T) {
		member := join("b")
		put("b{x}1", "b{x}2", "b{x}3")
		for delivery, err := range member.Deliveries(ctx) {
			succeeds(t, err)
			equal(t, must(delivery.AcknowledgeWith(ctx, kv.IfExists("missing"))).Applied, false)
			break
		}
		first := receive(t, member, "b{x}1")
		fails(t, errorOf(first.AcknowledgeWith(ctx, kv.Add("stock", -1, kv.AtLeast(0)))), kv.ErrOutOfBounds, kv.NotApplied)
		must(first.AcknowledgeWith(ctx, kv.Put("result:b", []byte("done"))))
		equal(t, string(must(client.Get(ctx, "result:b")).Value), "done")
		second := receive(t, member, "b{x}2")
		fails(t, errorOf(client.Keyspace("other").Transact(ctx, second.AcknowledgeIn)), kv.ErrInvalidRequest, kv.NotApplied)
		must(client.Transact(ctx, second.AcknowledgeIn))
		fails(t, errorOf(client.Transact(ctx, second.AcknowledgeIn)), kv.ErrRefused, kv.NotApplied)
		second.Release()
		receive(t, member, "b{x}3")
	})

	t.Run("redeliveries are counted and pause longer each time", func(t *testing.T) {
		member := join("e")
		put("e{x}1", "e{x}2")
		began := time.Now()
		for attempt := 1; attempt <= 3; attempt++ {
			delivery := receive(t, member, "e{x}1")
			equal(t, delivery.Attempt, attempt)
			delivery.Release()
		}
		last := receive(t, member, "e{x}1")
		equal(t, time.Since(began) >= (100+200+400)*time.Millisecond, true)
		succeeds(t, last.Acknowledge(ctx))
		equal(t, receive(t, member, "e{x}2").Attempt, 1)
	})

	t.Run("a member whose claims ended is fenced off and rejoins", func(t *testing.T) {
		first := join("c")
		put("c1")
		stale := receive(t, first, "c1")
		var claims []kv.Step
		for _, prefix := range []string{"consumer:{c}:members:", "consumer:{c}:reader:0:"} {
			for entry, err := range client.Scan(ctx, kv.Prefix(prefix)) {
				claims = append(claims, kv.Delete(must(entry, err).Key))
			}
		}
		second := join("c")
		must(client.Batch(ctx, claims...))
		receive(t, second, "c1")
		fails(t, stale.Acknowledge(ctx), kv.ErrRefused, kv.NotApplied)
		succeeds(t, second.Leave(ctx))
		receive(t, first, "c1")
	})

	t.Run("a member that rejoins keeps a partition while its delivery is held", func(t *testing.T) {
		member := join("f")
		put("f1")
		held := receive(t, member, "f1")
		members := kv.Prefix("consumer:{f}:members:")
		must(client.Batch(ctx, kv.Delete(must(client.ScanPage(ctx, members, "")).Entries[0].Key)))
		eventually(t, func() bool { return must(client.Count(ctx, members)) == 1 })
		select {
		case <-held.Lost():
			t.Fatal("the partition was released")
		default:
		}
		succeeds(t, held.Acknowledge(ctx))
	})

	t.Run("a damaged position is reported until the group is reset", func(t *testing.T) {
		succeeds(t, join("d").Leave(ctx))
		must(client.Put(ctx, "consumer:{d}:part:0", []byte("damaged")))
		member := join("d")
		fails(t, errorOf(member.Next(ctx)), kv.ErrInvalidRequest, kv.NotApplied)
		must(client.ResetConsumer(ctx, "d", nil))
		put("d1")
		eventually(t, func() bool { return errorOf(member.Next(ctx)) == nil })
	})
}
