// Leader election. An election is the exclusive lock of the same name, and a candidate's value is its claim's owner.

package kv

import (
	"context"
	"iter"
	"slices"
)

// Election is a leader election, shared with the clients of all languages and with `kvctl elect`.
type Election struct {
	client *Client
	name   string
}

// Leader is an elected candidate.
type Leader struct {
	// Value is the text that the candidate published, such as its address.
	Value string
	// Token is the fencing token, which is higher for each later leader.
	Token Version
}

// Election returns the election with this name. It sends no request.
func (c *Client) Election(name string) Election {
	return Election{c, name}
}

// Campaign waits until this candidate is elected; candidates win in FIFO order. The candidate leads while it holds the
// lock, and resigns with [Lock.Release]. Of the options, [ClaimTTL] and [WaitAtMost] apply.
func (e Election) Campaign(ctx context.Context, value string, options ...LockOption) (*Lock, error) {
	candidate := lockOption(func(r *lockRequest) error {
		if r.mode != modeExclusive {
			return invalid("mode", "an election has one leader: remove Shared or Among")
		}
		r.owner = Owner(value)
		return nil
	})
	return e.client.Lock(ctx, e.name, append(slices.Clip(options), candidate)...)
}

// Leader returns the current leader, or nil if there is none.
func (e Election) Leader(ctx context.Context) (*Leader, error) {
	claims, err := e.client.Claims(ctx, e.name)
	return leaderOf(claims), err
}

// Observe yields the current leader and then each new one, or nil while there is none. A slow caller skips leaders that
// have already resigned. The iteration outlasts outages, and stops after yielding an error, such as the context's end.
func (e Election) Observe(ctx context.Context) iter.Seq2[*Leader, error] {
	return func(yield func(*Leader, error) bool) {
		var reported *Version
		err := e.client.followClaims(ctx, lockKey(e.name), func(claims []Claim) bool {
			leader := leaderOf(claims)
			var token Version
			if leader != nil {
				token = leader.Token
			}
			if reported != nil && *reported == token {
				return true
			}
			reported = &token
			return yield(leader, nil)
		})
		if err != nil {
			yield(nil, err)
		}
	}
}

func leaderOf(claims []Claim) *Leader {
	if len(claims) == 0 || !claims[0].Holds {
		return nil
	}
	return &Leader{string(claims[0].Owner), claims[0].Token}
}
