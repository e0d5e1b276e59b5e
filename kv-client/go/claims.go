// Who holds a lock and who waits, by the keys that say so. The version of a claim is its place in the queue: whoever came
// first is served first, and nobody holds a lock beside an exclusive holder.

package kv

import (
	"cmp"
	"context"
	"slices"
	"strconv"
	"strings"
)

const (
	modeExclusive = "exclusive"
	modeShared    = "shared"
	modeAmong     = "among:"
)

// Claim is somebody who holds a lock or waits for it.
type Claim struct {
	Owner Owner
	// Mode is "exclusive", "shared", or as in "among:3".
	Mode  string
	Token Version
	// Holds is false while it waits.
	Holds bool

	key string
}

// lockKey has braces, which put all claims of a lock into one shard of a hash keyspace.
func lockKey(name string) string {
	return "lock:{" + name + "}"
}

func claimKeys(name string) Keys {
	return Prefix(lockKey(name) + ":")
}

// Claims tells who holds a lock and who waits for it, the first first.
func (c *Client) Claims(ctx context.Context, name string) ([]Claim, error) {
	var entries []Entry
	for entry, err := range c.Scan(ctx, claimKeys(name)) {
		if err != nil {
			return nil, err
		}
		entries = append(entries, entry)
	}
	return readClaims(entries), nil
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
