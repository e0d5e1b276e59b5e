// Tokens that rotate: loaded from a file or a callback, and cached. Tokens of a login are in credentials.go.
//
// One load runs at a time. Once a load has succeeded there is always a token, and a call waits for a load only after a
// node has refused its token. No message shows a token.

package connection

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"example.com/kv/internal/fault"
	"google.golang.org/grpc/codes"
)

const (
	// tokenMaxAge is how long the result of a load is cached.
	tokenMaxAge = 10 * time.Second
	// tokenLoadTimeout is when a load counts as failed.
	tokenLoadTimeout = 10 * time.Second
	// replacementsMax is how many refused tokens in a row are replaced before the refusal is reported. A provider may issue
	// a new token on each call; if nodes refuse those too, more retries would only hide the reason.
	replacementsMax = 3
	// tokenBytesMax bounds what is read from a token file.
	tokenBytesMax = 64 << 10
)

type tokenSource struct {
	// name is the source as messages name it.
	name  string
	fetch func(context.Context) (string, error)
	// life ends when the client is closed.
	life context.Context
	// cached is nil until a load has succeeded. Calls read it without the lock; it is written under the lock.
	cached atomic.Pointer[cachedToken]
	// replacements counts the loads in a row that replaced a refused token, since a node last accepted one.
	replacements atomic.Int64

	mu      sync.Mutex
	loading *tokenLoad
}

type cachedToken struct {
	text    string
	staleAt time.Time
}

type tokenLoad struct {
	afterRefusal bool
	// err is set before done is closed.
	done chan struct{}
	err  error
}

// TokenProvider returns credentials whose tokens come from a callback.
func TokenProvider(provider func(context.Context) (string, error)) *Credentials {
	return &Credentials{source: &tokenSource{name: "the token provider", fetch: provider}}
}

// TokenFile returns credentials whose tokens come from a file. A later change of the working directory has no effect.
func TokenFile(path string) *Credentials {
	name := "the token file " + path
	if looksLikeToken(path) {
		name = "the token file (its name looks like a token: pass a path)"
	}
	if absolute, err := filepath.Abs(path); err == nil {
		path = absolute
	}
	fetch := func(context.Context) (string, error) {
		text, err := readTokenFile(path)
		if failed, ok := errors.AsType[*fs.PathError](err); ok {
			err = failed.Err
		}
		return text, err
	}
	return &Credentials{source: &tokenSource{name: name, fetch: fetch}}
}

func looksLikeToken(path string) bool {
	text := strings.TrimSpace(path)
	return strings.HasPrefix(text, "eyJ") || strings.HasPrefix(text, "kvkey-") || strings.HasPrefix(text, "kvtoken-")
}

func readTokenFile(path string) (string, error) {
	// Opening a pipe may block a thread for ever.
	if info, err := os.Stat(path); err == nil && !info.Mode().IsRegular() {
		return "", errors.New("it is not a regular file")
	}
	file, err := os.Open(path)
	if err != nil {
		return "", err
	}
	defer file.Close()
	text, err := io.ReadAll(io.LimitReader(file, tokenBytesMax+1))
	return string(text), err
}

// parseToken trims white space and a byte order mark, and checks that a header can carry the rest.
func parseToken(text string) (string, error) {
	token := strings.TrimSpace(strings.TrimPrefix(text, "\uFEFF"))
	switch {
	case len(text) > tokenBytesMax:
		return "", errors.New("the token is larger than 64 KiB")
	case token == "":
		return "", errors.New("the token is empty")
	case strings.ContainsFunc(token, func(r rune) bool { return r <= ' ' || r > '~' }):
		return "", errors.New("the token is not one word of printable ASCII")
	default:
		return token, nil
	}
}

// awaitFirst returns nil once there is a token.
func (s *tokenSource) awaitFirst(ctx context.Context, deadline time.Time) *fault.Fault {
	s.mu.Lock()
	if s.cached.Load() != nil {
		s.mu.Unlock()
		return nil
	}
	load := s.joinLoad(false)
	s.mu.Unlock()
	switch {
	case !load.wait(ctx, deadline):
		return &fault.Fault{Silence: fault.TimedOut, Message: s.name + " has not returned a token yet"}
	case s.life.Err() != nil:
		return fault.ErrClosed
	case load.err != nil:
		return &fault.Fault{Reason: fault.Unauthenticated, Code: codes.Unauthenticated, Message: load.err.Error()}
	default:
		return nil
	}
}

// current returns the cached token without waiting, and starts a load if it is stale. awaitFirst must have succeeded.
func (s *tokenSource) current() string {
	cached := s.cached.Load()
	if time.Until(cached.staleAt) < 0 {
		s.mu.Lock()
		defer s.mu.Unlock()
		if s.cached.Load() == cached {
			s.joinLoad(false)
		}
	}
	return cached.text
}

// accepted notes that a node has accepted a token. The source may be nil.
func (s *tokenSource) accepted() {
	if s != nil && s.replacements.Load() != 0 {
		s.replacements.Store(0)
	}
}

// refused handles a node's refusal of a token. It returns a silence if the request is to be sent again, or else the
// refusal with the reason why there is no other token. A zero deadline is none.
func (s *tokenSource) refused(ctx context.Context, deadline time.Time, token string, refusal *fault.Fault) *fault.Fault {
	again := &fault.Fault{Silence: fault.Lost, Message: refusal.Message + "; retrying with a new token"}
	s.mu.Lock()
	if s.cached.Load().text != token {
		s.mu.Unlock()
		return again
	}
	load := s.joinLoad(true)
	s.mu.Unlock()
	if !load.wait(ctx, deadline) || s.life.Err() != nil {
		message := fmt.Sprintf("%s; %s has not returned a token yet", refusal.Message, s.name)
		return &fault.Fault{Silence: fault.TimedOut, Message: message}
	}
	final := *refusal
	switch {
	case load.err != nil:
		final.Message += "; " + load.err.Error()
	case !load.afterRefusal:
		// A load that began before the refusal may have missed the new token.
		return s.refused(ctx, deadline, token, refusal)
	case s.cached.Load().text == token:
		final.Message += "; " + s.name + " has no other token"
	case s.replacements.Load() <= replacementsMax:
		return again
	}
	return &final
}

// joinLoad returns the running load, or starts one. The caller holds mu.
func (s *tokenSource) joinLoad(afterRefusal bool) *tokenLoad {
	if s.loading == nil {
		s.loading = &tokenLoad{afterRefusal: afterRefusal, done: make(chan struct{})}
		ctx, cancel := context.WithTimeout(s.life, tokenLoadTimeout)
		stop := context.AfterFunc(ctx, func() { s.finishLoad("", fmt.Errorf("no response within %v", tokenLoadTimeout)) })
		// Not a task of the pool: a provider that ignores its context must not block Close.
		go func() {
			defer cancel()
			if text, err := s.fetchOrRecover(ctx); stop() {
				s.finishLoad(text, err)
			}
		}()
	}
	return s.loading
}

// fetchOrRecover turns a panic into an error, since the program cannot recover it on this goroutine.
func (s *tokenSource) fetchOrRecover(ctx context.Context) (text string, err error) {
	defer func() {
		if cause := recover(); cause != nil {
			err = fmt.Errorf("panic: %v", cause)
		}
	}()
	return s.fetch(ctx)
}

func (s *tokenSource) finishLoad(token string, err error) {
	if err == nil {
		token, err = parseToken(token)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	load, previous := s.loading, s.cached.Load()
	s.loading = nil
	defer close(load.done)
	if err != nil {
		load.err = fmt.Errorf("cannot load the token from %s: %w", s.name, err)
		if previous == nil {
			return
		}
		token = previous.text
		load.err = errors.New(strings.ReplaceAll(load.err.Error(), token, "[token]"))
	}
	if load.afterRefusal && token != previous.text {
		s.replacements.Add(1)
	} else {
		s.replacements.Store(0)
	}
	s.cached.Store(&cachedToken{token, time.Now().Add(tokenMaxAge)})
}

// wait returns whether the load has ended. A zero deadline is none.
func (l *tokenLoad) wait(ctx context.Context, deadline time.Time) bool {
	if !deadline.IsZero() {
		var cancel context.CancelFunc
		ctx, cancel = context.WithDeadline(ctx, deadline)
		defer cancel()
	}
	select {
	case <-l.done:
		return true
	case <-ctx.Done():
		return false
	}
}
