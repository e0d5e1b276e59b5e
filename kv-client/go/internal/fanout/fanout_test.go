package fanout

import "testing"

func TestPartsInFlightAreLimitedByNodeAndByBytes(t *testing.T) {
	for _, test := range []struct{ nodes, keys, perNode int }{{3, 4096, 16}, {16, 1, 8}, {16, 4096, 4}} {
		keys := make([]string, test.keys)
		var parts []Part
		for n := range 20 * test.nodes {
			parts = append(parts, Part{uint64(n / 20), keys})
		}
		f, started := newFanOut(parts), make([]int, test.nodes)
		for part, ok := f.start(); ok; part, ok = f.start() {
			started[part.Node]++
		}
		for node, count := range started {
			if count != test.perNode {
				t.Errorf("%+v: node %d has %d parts in flight", test, node, count)
			}
		}
		f.finish(parts[0])
		if part, ok := f.start(); !ok || part.Node != 0 {
			t.Errorf("%+v: node 0 got no part after it finished one", test)
		}
		if _, ok := f.start(); ok {
			t.Errorf("%+v: one finished part let two start", test)
		}
	}
}
