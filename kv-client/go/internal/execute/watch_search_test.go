package execute

import (
	"crypto/x509"
	"slices"
	"strings"
	"testing"
	"time"

	"example.com/kv/internal/fault"
)

// endOf returns the second at which a search ends, or -1. Each round is a second, and has a letter for each node: c for a
// certificate from an unknown CA.
func endOf(rounds []string) int {
	known := map[rune]*fault.Fault{'k': {Reason: fault.KeyspaceNotFound}, 'r': {Reason: fault.NotReady}}
	var search watchSearch
	for second, round := range rounds {
		var answers []*fault.Fault
		for _, letter := range round {
			answers = append(answers, known[letter])
		}
		var untrusted *fault.Fault
		if strings.Contains(round, "c") {
			untrusted = fault.Untrusted("a:1", x509.UnknownAuthorityError{}.Error())
		}
		if search.afterRound(answers, untrusted, time.Unix(int64(second), 0)) != nil {
			return second
		}
	}
	return -1
}

func TestAnUnknownCAEndsASearchOnlyAfterTenSecondsWithoutAnAnswer(t *testing.T) {
	for round, want := range map[string]int{"ccc": 10, "-c-": 10, "cr-": -1, "---": -1} {
		if got := endOf(slices.Repeat([]string{round}, 30)); got != want {
			t.Errorf("%s: ends at %d, want %d", round, got, want)
		}
	}
}

func TestAnAnswerOrAnOutageRestartsTheTimeOfAnUnknownCA(t *testing.T) {
	for _, round := range []string{"---", "cr-", "ck-"} {
		rounds := slices.Repeat([]string{"c--"}, 30)
		rounds[10] = round
		if got := endOf(rounds); got != 21 {
			t.Errorf("%s: ends at %d, want 21", round, got)
		}
	}
}
