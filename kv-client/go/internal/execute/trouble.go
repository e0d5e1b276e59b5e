// Collects each node's last error, to explain why a request failed. The final attempt alone can mislead: it may have
// reached a replica that is itself waiting for a leader.

package execute

import (
	"slices"
	"strings"

	"example.com/kv/internal/fault"
)

type troubles []trouble

type trouble struct {
	// address is empty if the request failed before it came to a node.
	address string
	*fault.Fault
}

func (t *troubles) note(address string, f *fault.Fault) {
	i := slices.IndexFunc(*t, func(known trouble) bool { return known.address == address })
	switch {
	case i < 0:
		*t = append(*t, trouble{address, f})
	case !(*t)[i].HasCause || f.Silence != fault.TimedOut:
		// A node that said why does not take it back by taking its time.
		(*t)[i].Fault = f
	}
}

// tell makes one fault of at least one: what the best informed node says, and who does not answer.
func (t troubles) tell() *fault.Fault {
	best := slices.MaxFunc(t, func(a, b trouble) int { return a.weight() - b.weight() })
	words := []string{best.Message}
	if best.Silence == fault.Answered && best.address != "" {
		words[0] = best.address + " says: " + best.Message
	}
	for _, other := range t {
		if other.Silence != fault.Answered && !slices.Contains(words, other.Message) {
			words = append(words, other.Message)
		}
	}
	told := *best.Fault
	told.Message = strings.Join(words, "; ")
	return &told
}

// weight is how much it says of the cause.
func (t trouble) weight() int {
	switch {
	case t.Silence == fault.TimedOut:
		return 0
	case t.Silence != fault.Answered:
		return 1
	case t.HasCause:
		return 5
	case t.Reason == fault.NoLeader:
		return 3
	case t.Hint != nil, t.Reason == fault.ShardNotFound, t.Reason == fault.DeadlineExceeded, t.Reason == fault.OutcomeUnknown:
		return 2
	default:
		return 4
	}
}
