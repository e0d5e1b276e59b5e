// Decides when a watch stops trying to reconnect. Does no I/O.
//
// A watch survives any outage, and ends only on evidence that its cluster or keyspace is gone. One such response is not
// enough, because another cluster may have taken over an address, or a node may lag. A certificate from an unknown CA
// is weaker evidence, because its server is not authenticated: it counts only while no node responds, and never ends
// the search immediately.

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

// afterRound takes each node's answer, nil for a silent node, and the fault of a silent node whose certificate is from an
// unknown CA, if any. It returns the fault that ends the watch, or nil.
func (s *watchSearch) afterRound(answers []*fault.Fault, untrusted *fault.Fault, now time.Time) *fault.Fault {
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
	case last == nil && untrusted != nil:
		return s.record(untrusted, now)
	case last == nil:
		// A certificate counts only while its verification keeps failing.
		if s.evidence != nil && s.evidence.Silence != fault.Answered {
			s.evidence = nil
		}
		return nil
	case allRefuse:
		return last
	case contradicted:
		s.evidence = nil
		return nil
	default:
		return s.record(last, now)
	}
}

// record returns the evidence once it has lasted long enough. Answers and certificates do not add up their times.
func (s *watchSearch) record(evidence *fault.Fault, now time.Time) *fault.Fault {
	if s.evidence == nil || s.evidence.Silence != evidence.Silence {
		s.since = now
	}
	s.evidence = evidence
	if now.Sub(s.since) < giveUpAfter {
		return nil
	}
	return evidence
}
