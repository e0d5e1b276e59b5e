// Deciding when the search for a node that serves a watch is hopeless. Pure.
//
// A watch outlasts any outage. It ends only on evidence that its cluster or keyspace is gone. A single such answer proves
// nothing, since another cluster may have taken one address and a node may lag.

package execute

import (
	"time"

	"example.com/kv/internal/fault"
)

// giveUpAfter is how long silent nodes may take to contradict the evidence.
const giveUpAfter = 10 * time.Second

// watchSearch is the evidence of one search.
type watchSearch struct {
	// While no node contradicts the evidence, a caller receives it in place of a timeout.
	evidence *fault.Fault
	since    time.Time
}

// afterRound takes each node's answer, nil for a silent node. It returns the fault that ends the watch, or nil.
func (s *watchSearch) afterRound(answers []*fault.Fault, now time.Time) *fault.Fault {
	var last *fault.Fault
	allRefuse, contradicted := true, false
	for _, answer := range answers {
		if answer == nil {
			allRefuse = false
			continue
		}
		last = answer
		gone := answer.Reason == fault.ClusterMismatch || answer.Reason == fault.KeyspaceNotFound
		allRefuse = allRefuse && (gone || isBehind(answer))
		contradicted = contradicted || !gone
	}
	switch {
	case last == nil || allRefuse:
		return last
	case contradicted:
		s.evidence = nil
		return nil
	case s.evidence == nil:
		s.since = now
	}
	s.evidence = last
	if now.Sub(s.since) < giveUpAfter {
		return nil
	}
	return last
}
