// Watches, which stream changes as they are committed.
//
// Invariants: the changes of a key arrive exactly once and in order, even across node and connection failures, or the
// watch ends with an error; the changes that one request made in a shard arrive together; the position covers only the
// changes that the caller has consumed.

package kv

import (
	"context"
	"errors"
	"iter"
	"sync"

	"example.com/kv/internal/connection"
	"example.com/kv/internal/execute"
	"example.com/kv/internal/fault"
	"example.com/kv/internal/keys"
	"example.com/kv/internal/pb"
)

// Commit holds the changes that one request made to the watched keys in one shard.
type Commit struct {
	// Events has one element per changed key.
	Events []Event
}

// Event is a change to one key.
type Event struct {
	// Entry is the key's new state. For a deletion, it has no value, and its version is that of the deletion.
	Entry
	// Deleted reports whether the key was deleted or has expired.
	Deleted bool
	// Previous is the prior entry if the watch requested it and the key existed, and otherwise nil.
	Previous *Entry
}

// Position is a watch's resume position. It can be stored, and a client in any language can resume from it.
type Position []byte

// WatchOption configures [Client.Watch]: [After], [AfterVersion], [Previous] or [KeysOnly].
type WatchOption interface {
	applyToWatch(*Watcher) error
}

type watchOption func(*Watcher) error

func (o watchOption) applyToWatch(w *Watcher) error {
	return o(w)
}

func (keysOnly) applyToWatch(w *Watcher) error {
	w.keysOnly = true
	return nil
}

// Previous includes each key's previous entry in events. It requires a keyspace with retention.
func Previous() WatchOption {
	return watchOption(func(w *Watcher) error {
		w.previous = true
		return nil
	})
}

// After resumes from the position of an earlier watch of the same keys.
func After(position Position) WatchOption {
	return watchOption(func(w *Watcher) error {
		var ok bool
		if w.positions, ok = keys.ParsePositions(position); !ok {
			return invalid("after", "is not a valid watch position")
		}
		return nil
	})
}

// AfterVersion delivers exactly the changes that committed after a version or a timestamp from [Client.Snapshot]. A
// scan with [At] and a watch after the same snapshot leave no gap and no duplicate.
func AfterVersion(version Version) WatchOption {
	return watchOption(func(w *Watcher) error {
		if version == 0 {
			return invalid("after_version", "must be a version or a snapshot's timestamp, is 0")
		}
		w.afterVersion = version
		return nil
	})
}

// Watcher delivers changes one commit at a time. If its node fails, it retries indefinitely to resume on another. It
// fails with [ErrPositionCollected] if the changes that it missed have been compacted: start a new watch, then read the
// keys. It fails with [ErrClusterMismatch] if another cluster has replaced the client's, or with [ErrUnreachable] if
// that cluster has another CA.
//
// An unread watcher delays no other. Once it has buffered 4 MiB, it is suspended until those changes are read. The
// limit is 32 KiB while all watchers of the client hold 64 MiB.
//
// It is safe for concurrent use; each commit goes to one caller.
type Watcher struct {
	client             *Client
	of                 Keys
	keysOnly, previous bool
	afterVersion       Version
	slots              *pb.SlotRange
	// life ends with Close, or with the client.
	life context.Context
	stop context.CancelFunc

	// reading is a lock that a context can give up waiting for. It guards what follows.
	reading chan struct{}
	// stream is nil after it has ended with the fault interrupted. resuming is set during the search for another node.
	stream      *connection.Watch
	interrupted *fault.Fault
	resuming    chan resumed
	// ready came and was not taken yet; begun is of a commit whose rest is still to come.
	ready []progress
	begun []*pb.KeyChange
	err   error

	mu sync.Mutex
	// positions are as far as the caller has it.
	positions keys.Positions
}

// resumed is a node that goes on, or why none does.
type resumed struct {
	stream  *connection.Watch
	failure *execute.Failure
}

// progress is a commit, which may be empty, and where the watch is after it.
type progress struct {
	Commit
	part  *pb.WatchPosition
	place uint64
}

// Watch starts a watch that delivers every change made after it returns. The context applies only to starting; the
// watcher runs until it is closed.
func (c *Client) Watch(ctx context.Context, of Keys, options ...WatchOption) (*Watcher, error) {
	w := &Watcher{client: c, of: of, reading: make(chan struct{}, 1)}
	for _, option := range options {
		if err := option.applyToWatch(w); err != nil {
			return nil, err
		}
	}
	// Only the first request names the version. A resumed watch has a position.
	start := w.message()
	start.AfterTimestamp = uint64(w.afterVersion)
	if start.AfterTimestamp != 0 && len(start.After) > 0 {
		return nil, invalid("after_version", "cannot be combined with After")
	}
	stream, failure := c.scope.StartWatch(ctx, start)
	if failure != nil {
		return nil, failed(failure)
	}
	if stream.Started().GetAfterTimestamp() != start.AfterTimestamp {
		stream.Stop()
		return nil, unsupported("watch after a version")
	}
	w.life, w.stop = context.WithCancel(c.scope.Pool.Context())
	w.started(stream)
	return w, nil
}

func (w *Watcher) message() *pb.StartWatch {
	start := &pb.StartWatch{After: w.positions.Messages(), KeysOnly: w.keysOnly, Previous: w.previous, Slots: w.slots}
	switch {
	case w.of.form == formKey:
		start.Keys = &pb.StartWatch_Key{Key: []byte(w.of.first)}
	case w.of.form == formRange:
		start.Keys = &pb.StartWatch_Range{Range: &pb.UserRange{Start: []byte(w.of.first), End: []byte(w.of.end)}}
	case w.of.first != "":
		start.Keys = &pb.StartWatch_Prefix{Prefix: []byte(w.of.first)}
	}
	return start
}

func (w *Watcher) started(stream *connection.Watch) {
	w.stream = stream
	if positions, ok := keys.PositionsOf(stream.Started().GetPositions()); ok {
		w.mu.Lock()
		defer w.mu.Unlock()
		w.positions = positions
	}
}

// Position returns the position after the commits delivered so far. See [After].
func (w *Watcher) Position() Position {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.positions.Bytes()
}

// Close ends the watch. Pending calls of Next return [ErrClosed], and loops over Commits end.
func (w *Watcher) Close() {
	w.stop()
	w.reading <- struct{}{}
	defer func() { <-w.reading }()
	if w.stream != nil {
		w.stream.Stop()
	}
	w.ready, w.begun = nil, nil
}

// Commits iterates over the results of [Watcher.Next] until the watcher is closed or an error has been yielded.
func (w *Watcher) Commits(ctx context.Context) iter.Seq2[Commit, error] {
	return func(yield func(Commit, error) bool) {
		for {
			commit, err := w.Next(ctx)
			if errors.Is(err, ErrClosed) && w.client.scope.Pool.Context().Err() == nil {
				return
			}
			if !yield(commit, err) || err != nil {
				return
			}
		}
	}
}

// Next waits for the next commit. If the context ends first, no change is lost and Next may be called again.
func (w *Watcher) Next(ctx context.Context) (Commit, error) {
	select {
	case w.reading <- struct{}{}:
		defer func() { <-w.reading }()
	case <-ctx.Done():
		return Commit{}, w.client.over(ctx)
	}
	for {
		if err := w.over(ctx); err != nil {
			return Commit{}, err
		}
		switch {
		case len(w.ready) > 0:
			if commit := w.take(); len(commit.Events) > 0 {
				return commit, nil
			}
		case w.stream == nil:
			if err := w.resume(ctx); err != nil && w.life.Err() == nil {
				return Commit{}, err
			}
		default:
			w.receive(ctx)
		}
	}
}

func (w *Watcher) over(ctx context.Context) error {
	if err := w.client.over(ctx); err != nil {
		return err
	}
	if w.life.Err() != nil {
		return foreseen(ErrClosed, "the watcher is closed")
	}
	return w.err
}

func (w *Watcher) take() Commit {
	next := w.ready[0]
	w.ready[0], w.ready = progress{}, w.ready[1:]
	if part := keys.RangeOf(next.part); next.part != nil && !part.IsEmpty() {
		w.mu.Lock()
		defer w.mu.Unlock()
		w.positions.Reach(part, next.place)
	}
	return next.Commit
}

// resume waits for a node that goes on where the caller is.
func (w *Watcher) resume(ctx context.Context) error {
	if w.resuming == nil {
		w.resuming = w.search()
	}
	select {
	case found := <-w.resuming:
		w.resuming = nil
		if found.failure != nil {
			return failed(found.failure)
		}
		w.started(found.stream)
	case <-ctx.Done():
	case <-w.life.Done():
	}
	return nil
}

// search outlasts the context of a caller, since one that polls would never leave it the time to find a node.
func (w *Watcher) search() chan resumed {
	found, start, interrupted := make(chan resumed), w.message(), w.interrupted
	// If the pool is closed, life ends as well.
	w.client.scope.Pool.Go(func(context.Context) {
		stream, failure := w.client.scope.ResumeWatch(w.life, start, interrupted)
		select {
		case found <- resumed{stream, failure}:
		case <-w.life.Done():
			if stream != nil {
				stream.Stop()
			}
		}
	})
	return found
}

func (w *Watcher) receive(ctx context.Context) {
	switch changes, ended := w.stream.Take(); {
	case changes != nil:
		w.takeIn(changes)
	case ended != nil:
		if failure := execute.WatchFailure(ended); failure != nil {
			w.err = failed(failure)
		}
		// The next node sends an incomplete commit again from its beginning.
		w.stream, w.interrupted, w.begun = nil, ended, nil
	default:
		select {
		case <-w.stream.Updated():
		case <-ctx.Done():
		case <-w.life.Done():
		}
	}
}

func (w *Watcher) takeIn(told *pb.WatchChanges) {
	w.client.scope.NoteSeen(told.GetTimestamp())
	w.begun = append(w.begun, told.GetChanges()...)
	if told.GetGoesOn() {
		return
	}
	for i, change := range w.begun {
		if i == 0 || change.GetPlace() != w.begun[i-1].GetPlace() {
			w.ready = append(w.ready, progress{part: told.GetPosition(), place: change.GetPlace()})
		}
		if entry := entryOf(change.GetEntry()); entry != nil {
			last := &w.ready[len(w.ready)-1]
			last.Events = append(last.Events, Event{*entry, change.GetDeleted(), entryOf(change.GetPrevious())})
		}
	}
	w.ready, w.begun = append(w.ready, progress{part: told.GetPosition(), place: told.GetPosition().GetPlace()}), nil
}
