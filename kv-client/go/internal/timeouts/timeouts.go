// Package timeouts decides how the timeouts of attempts grow. It does no I/O.
//
// These timeouts can be generous, because keepalive pings find a dead node sooner.
package timeouts

import "time"

const (
	grownMax = 30 * time.Second
	// A long attempt to reach a dead host delays the discovery that the host is back.
	grownSetupMax       = 8 * time.Second
	bytesPerExtraSecond = 256 << 10
)

// Next returns the timeout of the next attempt after one that failed after elapsed. The error does not matter: a node
// that is running out of time gives up early, with errors such as YIELDED or OVERLOADED.
func Next(timeout, elapsed time.Duration) time.Duration {
	if elapsed < timeout/2 {
		return timeout
	}
	return max(min(2*timeout, grownMax), timeout)
}

// NextSetup is like Next, for an attempt to connect or to list routes.
func NextSetup(timeout, elapsed time.Duration) time.Duration {
	return max(min(Next(timeout, elapsed), grownSetupMax), timeout)
}

// SizeAllowance returns the additional time for an attempt whose request has this size.
func SizeAllowance(bytes int) time.Duration {
	return time.Duration(bytes/bytesPerExtraSecond) * time.Second
}

const (
	// Silence is the time without a response on a stream after which its calls check for other leaders.
	Silence = 700 * time.Millisecond
	// silenceCheckInterval is the shortest interval between two such checks.
	silenceCheckInterval = 25 * time.Millisecond
	// Shards replace a silent leader within electionTime. A node that still leads afterwards is probably just slow.
	electionTime = time.Second
)

// SilenceCheckDelay returns the time until the next check of a stream that has owed a response for so long.
func SilenceCheckDelay(silence time.Duration) time.Duration {
	return min(max(Silence-silence, (silence-electionTime)/2, silenceCheckInterval), Silence)
}
