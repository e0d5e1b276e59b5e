// Package circuit implements a circuit breaker for one node.
//
// A failure opens the circuit, and requests to the node then fail fast. After a backoff, one probe is allowed: its
// success closes the circuit, and its failure doubles the backoff.
package circuit

import "time"

const (
	// A node that restarts listens again within tens of milliseconds.
	waitMin = 20 * time.Millisecond
	// A node that came back is noticed within a second.
	waitMax = time.Second
)

// Admission is what the circuit says to a caller.
type Admission int

// Connect and wait for it; connect in the background and report how it went; do not connect.
const (
	Go Admission = iota
	Probe
	Refused
)

// Circuit is closed at first. Its owner locks it.
type Circuit struct {
	// wait is zero while it is closed.
	wait    time.Duration
	until   time.Time
	probing bool
}

// Admit is asked before connecting.
func (c *Circuit) Admit(now time.Time) Admission {
	switch {
	case !c.IsOpen():
		return Go
	case c.probing || now.Before(c.until):
		return Refused
	default:
		c.probing = true
		return Probe
	}
}

// IsOpen tells whether a caller would be turned away.
func (c *Circuit) IsOpen() bool {
	return c.wait != 0
}

// Succeeded closes it.
func (c *Circuit) Succeeded() {
	*c = Circuit{}
}

// Failed opens it. A jitter from 0 to 1 spreads the probes of many clients over half of the wait.
func (c *Circuit) Failed(now time.Time, jitter float64) {
	wait := min(max(2*c.wait, waitMin), waitMax)
	*c = Circuit{wait: wait, until: now.Add(time.Duration(float64(wait) * (0.5 + jitter/2)))}
}
