// Package retry decides whether, where and when to retry a failed attempt. It does no I/O; package execute carries out
// the decision.
//
// Every request is safe to retry, because sessions deduplicate writes.
package retry

import (
	"math/rand/v2"
	"time"

	"example.com/kv/internal/fault"
)

const (
	windowMin = 10 * time.Millisecond
	// A new leader is found this long after its election at worst.
	windowMax = 200 * time.Millisecond
	// Once the budget is spent requests go on, but slowly.
	windowSpent = time.Second
	// A request may be sent from node to node this often without a wait; more is a circle.
	redirectsFree = 2
	// A node whose disk fails says so and ends, and another takes over. What goes on failing is told.
	internalTries = 4
	// After so many failures in a row all routes are fetched, instead of asking the next replica.
	refreshEvery = 4
)

// Attempt is what is known when one has failed.
type Attempt struct {
	// Number counts from 1.
	Number    int
	Remaining time.Duration
	// Budget tells whether the client's budget still held a retry.
	Budget bool
}

// Step is what comes next.
type Step int

// The caller is told the failure, or that the time left is too short; or the next attempt goes where the hint says, to
// the same node, to another replica, or where new routes say.
const (
	Fail Step = iota
	TooLate
	Follow
	Same
	Elsewhere
	Refresh
)

// Decision is a step, to be taken after Least and a random part of Window.
type Decision struct {
	Step          Step
	Least, Window time.Duration
}

// Pause draws the wait, so that clients that failed together do not return together.
func (d Decision) Pause() time.Duration {
	return d.Least + rand.N(d.Window+1)
}

// Decide decides.
func Decide(f *fault.Fault, attempt Attempt) Decision {
	var decision Decision
	if f.Silence == fault.Answered {
		decision = onAnswer(f, attempt)
	} else {
		decision = onSilence(f.Silence, attempt)
	}
	if decision.Step != Fail && decision.Least >= attempt.Remaining {
		return Decision{Step: TooLate}
	}
	return decision
}

func onSilence(silence fault.Silence, attempt Attempt) Decision {
	switch {
	case silence == fault.Closed:
		return Decision{Step: Fail}
	case silence != fault.TimedOut && attempt.Number == 1:
		// Another replica may know more at once.
		return Decision{Step: Elsewhere}
	default:
		return backoff(elsewhere(attempt), 0, attempt)
	}
}

func onAnswer(f *fault.Fault, attempt Attempt) Decision {
	stale, free := f.Reason == fault.StaleRoute, attempt.Number <= redirectsFree
	leadsOn := f.Reason == fault.NotLeader && f.Hint.GetShard().GetLeaderNodeId() != 0 || stale && len(f.Hint.GetCurrent()) > 0
	switch {
	case leadsOn && free:
		return Decision{Step: Follow}
	case leadsOn:
		return backoff(Follow, 0, attempt)
	case f.Retry == fault.Never, f.Reason == fault.Internal && attempt.Number > internalTries:
		return Decision{Step: Fail}
	case f.Retry == fault.Here, f.Retry == fault.NewSequence:
		return backoff(Same, f.RetryAfter, attempt)
	case f.Retry == fault.Elsewhere:
		return backoff(elsewhere(attempt), f.RetryAfter, attempt)
	case stale && free:
		return Decision{Step: Refresh}
	default:
		return backoff(Refresh, f.RetryAfter, attempt)
	}
}

func elsewhere(attempt Attempt) Step {
	if attempt.Number%refreshEvery == 0 {
		return Refresh
	}
	return Elsewhere
}

func backoff(step Step, least time.Duration, attempt Attempt) Decision {
	if !attempt.Budget {
		return Decision{step, least, windowSpent}
	}
	return Decision{step, least, min(windowMin<<min(attempt.Number-1, 8), windowMax)}
}
