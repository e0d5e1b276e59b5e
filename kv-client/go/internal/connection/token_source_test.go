// When a token source loads, in simulated time.

package connection

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"example.com/kv/internal/fault"
)

var expired = &fault.Fault{Reason: fault.Unauthenticated, Message: "expired"}

// startSource returns a source that has loaded "token1". Later loads are numbered from 2.
func startSource(t *testing.T, later func(ctx context.Context, number int64) (string, error)) (*tokenSource, *atomic.Int64) {
	loads := new(atomic.Int64)
	s := TokenProvider(func(ctx context.Context) (string, error) {
		if number := loads.Add(1); number > 1 {
			return later(ctx, number)
		}
		return "token1", nil
	}).source
	s.life = t.Context()
	if f := s.awaitFirst(t.Context(), time.Time{}); f != nil {
		t.Fatal(f)
	}
	return s, loads
}

func numbered(_ context.Context, number int64) (string, error) {
	time.Sleep(time.Millisecond)
	return fmt.Sprint("token", number), nil
}

func TestATokenIsCachedForTenSecondsAndThenLoadedInTheBackground(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, loads := startSource(t, numbered)
		for second, want := range append(strings.Fields(strings.Repeat("token1 ", 12)), "token2", "token2") {
			if got := s.current(); got != want {
				t.Fatalf("%s after %d s", got, second)
			}
			time.Sleep(time.Second)
		}
		if loads.Load() != 2 {
			t.Fatal(loads.Load(), "loads")
		}
	})
}

func TestRefusedCallsShareOneLoad(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, loads := startSource(t, numbered)
		var calls sync.WaitGroup
		for delay := range 20 {
			calls.Go(func() {
				time.Sleep(time.Duration(delay) * 100 * time.Microsecond)
				if f := s.refused(t.Context(), time.Time{}, "token1", expired); f.Silence != fault.Lost {
					t.Errorf("%+v", *f)
				}
			})
		}
		if calls.Wait(); loads.Load() != 2 {
			t.Fatal(loads.Load(), "loads")
		}
	})
}

func TestARefusalDoesNotRelyOnALoadThatBeganBeforeIt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, _ := startSource(t, func(ctx context.Context, number int64) (string, error) { return numbered(ctx, number-1) })
		time.Sleep(tokenMaxAge + time.Second)
		if f := s.refused(t.Context(), time.Time{}, s.current(), expired); f.Silence != fault.Lost {
			t.Fatalf("%+v", *f)
		}
	})
}

func TestAProviderThatHangsOrFailsLeavesThePreviousTokenAndIsCalledAgain(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, _ := startSource(t, func(ctx context.Context, number int64) (string, error) {
			switch number {
			case 2:
				<-t.Context().Done()
				return "late", nil
			case 3:
				return "", errors.New("cannot exchange token1")
			case 4:
				panic("a bug")
			default:
				return numbered(ctx, number)
			}
		})
		for _, want := range []string{
			"expired; the token provider has not returned a token yet",
			"expired; cannot load the token from the token provider: no response within 10s",
			"expired; cannot load the token from the token provider: cannot exchange [token]",
			"expired; cannot load the token from the token provider: panic: a bug",
			"expired; retrying with a new token",
		} {
			if f := s.refused(t.Context(), time.Now().Add(6*time.Second), s.current(), expired); f.Message != want {
				t.Fatalf("got %q, want %q", f.Message, want)
			}
		}
	})
}
