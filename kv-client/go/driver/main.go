// Driver lets the conformance tests call the client's public API. It reads one JSON command per line and writes one
// JSON response for each, as kv-client/spec/README.md describes.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"os"
	"sync"

	"example.com/kv"
)

func main() {
	ctx, cancel := context.WithCancel(context.Background())
	input, output := json.NewDecoder(os.Stdin), json.NewEncoder(os.Stdout)
	var (
		d       driver
		writing sync.Mutex
		working sync.WaitGroup
	)
	for {
		c := new(command)
		if err := input.Decode(c); errors.Is(err, io.EOF) {
			break
		} else if err != nil {
			log.Fatal(err)
		}
		working.Go(func() {
			answer := d.answer(ctx, c)
			writing.Lock()
			defer writing.Unlock()
			if err := output.Encode(answer); err != nil && ctx.Err() == nil {
				log.Fatal(err)
			}
		})
	}
	cancel()
	working.Wait()
	for _, client := range d.clients.all {
		client.Close()
	}
}

// driver has what was made, by the names that the caller gave.
type driver struct {
	clients      named[*kv.Client]
	transactions named[*transaction]
	watchers     named[*kv.Watcher]
	observers    named[func() (object, error)]
	stops        named[func()]
	members      named[*member]
	leases       named[*kv.Lease]
	locks        named[*kv.Lock]
}

type named[T any] struct {
	mu  sync.Mutex
	all map[string]T
}

func (n *named[T]) put(name string, made T) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.all == nil {
		n.all = map[string]T{}
	}
	n.all[name] = made
}

// get ends the driver at a name that nobody gave: that is a fault of the test.
func (n *named[T]) get(name string) T {
	n.mu.Lock()
	defer n.mu.Unlock()
	made, ok := n.all[name]
	if !ok {
		log.Fatalf("there is no %T of the name %q", made, name)
	}
	return made
}

func (n *named[T]) forget(name string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	delete(n.all, name)
}

func (d *driver) answer(ctx context.Context, c *command) object {
	done, err := d.do(ctx, c)
	if err == nil {
		if done == nil {
			done = object{}
		}
		return object{"id": c.ID, "ok": done}
	}
	failure, ok := errors.AsType[*kv.Error](err)
	if !ok {
		log.Fatalf("%s failed with an error that is not the client's: %v", c.Op, err)
	}
	return object{"id": c.ID, "error": object{"reason": failure.Reason, "outcome": failure.Outcome, "message": err.Error()}}
}

// unsayable is for what the types of the client do not let a program say at all.
func unsayable(format string, arguments ...any) error {
	return &kv.Error{Reason: kv.ErrInvalidRequest, Outcome: kv.NotApplied, Message: fmt.Sprintf(format, arguments...)}
}
