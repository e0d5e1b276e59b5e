// Derives a lock's holders and waiters from its claim keys. Claims are granted in FIFO order, by key version, and an
// exclusive holder excludes all others.

package kv

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strconv"
	"strings"
)

const (
	modeExclusive = "exclusive"
	modeShared    = "shared"
	modeAmong     = "among:"
)

// Claim describes a holder of a lock, or a client that is waiting for it.
type Claim struct {
	Owner Owner
	// Mode is "exclusive", "shared", or "among:N" for a semaphore.
	Mode  string
	Token Version
	// Holds is true for a holder and false for a waiter.
	Holds bool

	key string
}

// lockKey has braces, which put all claims of a lock into one shard of a hash keyspace.
func lockKey(name string) string {
	return "lock:{" + name + "}"
}

// claimKeys selects the claims below a lock's base key.
func claimKeys(base string) Keys {
	return Prefix(base + ":")
}

// Claims returns the holders and waiters of a lock in queue order.
func (c *Client) Claims(ctx context.Context, name string) ([]Claim, error) {
	return c.claims(ctx, lockKey(name))
}

func (c *Client) claims(ctx context.Context, base string) ([]Claim, error) {
	entries, err := c.scanAll(ctx, claimKeys(base))
	if err != nil {
		return nil, err
	}
	return readClaims(entries), nil
}

// followClaims calls visit with a lock's claims, now and after each change, until it returns false. It outlasts outages.
func (c *Client) followClaims(ctx context.Context, base string, visit func([]Claim) bool) error {
	for {
		err := c.watchClaims(ctx, base, func(Event) bool { return true }, visit)
		if transient := errors.Is(err, ErrDeadlineExceeded) || errors.Is(err, ErrPositionCollected); !transient || ctx.Err() != nil {
			return err
		}
		c.scope.Pool.Sleep(ctx, lookPause)
	}
}

// watchClaims calls visit with a lock's claims, now and after each relevant event, until it returns false or a request
// fails.
func (c *Client) watchClaims(ctx context.Context, base string, relevant func(Event) bool, visit func([]Claim) bool) error {
	// Watch before reading, so that no change is missed.
	changes, err := c.Watch(ctx, claimKeys(base), KeysOnly())
	if err != nil {
		return err
	}
	defer changes.Close()
	for {
		if claims, err := c.claims(ctx, base); err != nil || !visit(claims) {
			return err
		}
		for changed := false; !changed; {
			commit, err := changes.Next(ctx)
			if err != nil {
				return err
			}
			changed = slices.ContainsFunc(commit.Events, relevant)
		}
	}
}

func readClaims(entries []Entry) []Claim {
	slices.SortStableFunc(entries, func(a, b Entry) int { return cmp.Compare(a.Version, b.Version) })
	claims := make([]Claim, len(entries))
	taken := false
	for before, entry := range entries {
		mode, owner, _ := strings.Cut(string(entry.Value), " ")
		claim := Claim{Owner: Owner(owner), Mode: mode, Token: entry.Version, key: entry.Key}
		if most, ok := among(mode); ok {
			claim.Holds = !taken && uint64(before) < most
		} else if mode == modeShared {
			claim.Holds = !taken
		} else {
			// So is what a later build wrote and this one does not know. Whoever comes after it waits as well, or it
			// would wait for ever.
			claim.Mode, claim.Holds, taken = modeExclusive, before == 0, true
		}
		claims[before] = claim
	}
	return claims
}

func among(mode string) (uint64, bool) {
	number, ok := strings.CutPrefix(mode, modeAmong)
	most, err := strconv.ParseUint(number, 10, 32)
	return most, ok && err == nil
}
