// The pure parts decide as those of all other clients do: kv-client/spec/vectors.

package kv

import (
	"bytes"
	"encoding/hex"
	"encoding/json"
	"errors"
	"math/big"
	"os"
	"slices"
	"strconv"
	"testing"
	"time"

	"example.com/kv/internal/budget"
	"example.com/kv/internal/circuit"
	"example.com/kv/internal/fault"
	"example.com/kv/internal/glob"
	"example.com/kv/internal/keys"
	"example.com/kv/internal/pb"
	"example.com/kv/internal/retry"
	"example.com/kv/internal/session"
	"example.com/kv/internal/timeouts"
	"google.golang.org/protobuf/proto"
)

type hexadecimal string

func (h *hexadecimal) UnmarshalText(text []byte) error {
	decoded, err := hex.AppendDecode(nil, text)
	*h = hexadecimal(decoded)
	return err
}

// vectors refuses fields that a test does not know, which it would pass over.
func vectors[Case any](t *testing.T, name string) (cases []Case) {
	t.Helper()
	text, err := os.ReadFile("../spec/vectors/" + name + ".json")
	if err != nil {
		t.Fatal(err)
	}
	decoder := json.NewDecoder(bytes.NewReader(text))
	decoder.DisallowUnknownFields()
	if err := decoder.Decode(&cases); err != nil || len(cases) == 0 {
		t.Fatal(len(cases), "cases:", err)
	}
	return cases
}

func faultOf(t *testing.T, encoded hexadecimal) *fault.Fault {
	t.Helper()
	var failure pb.Failure
	if err := proto.Unmarshal([]byte(encoded), &failure); err != nil {
		t.Fatal(err)
	}
	return fault.FromFailure(&failure)
}

func TestPatternsMatchTheKeysOfTheVectors(t *testing.T) {
	for _, c := range vectors[struct {
		Pattern          hexadecimal
		Matching, Others []hexadecimal
	}](t, "patterns") {
		pattern := glob.New(string(c.Pattern))
		found := slices.DeleteFunc(slices.Concat(c.Matching, c.Others), func(key hexadecimal) bool { return !pattern.Matches([]byte(key)) })
		if !slices.Equal(found, c.Matching) {
			t.Errorf("%q matches %q, expected %q", c.Pattern, found, c.Matching)
		}
	}
}

func TestKeysHaveTheSlotsAndEncodingsOfTheVectors(t *testing.T) {
	for _, c := range vectors[struct {
		Key, Hashed, Ranged hexadecimal
		Keyspace            uint32 `json:"keyspace_id"`
		Slot                uint16
	}](t, "keys") {
		key := string(c.Key)
		hashed, ranged := keys.Layout{Keyspace: c.Keyspace, Hashed: true}, keys.Layout{Keyspace: c.Keyspace}
		if keys.Slot(key) != c.Slot || hashed.Encode(key) != string(c.Hashed) || ranged.Encode(key) != string(c.Ranged) {
			t.Errorf("%q has slot %d, and is %x and %x", key, keys.Slot(key), hashed.Encode(key), ranged.Encode(key))
		}
	}
}

func TestFailuresAreReadAsInTheVectors(t *testing.T) {
	retries := []string{"never", "here", "new_sequence", "elsewhere", "refresh"}
	for i, c := range vectors[struct {
		Failure                hexadecimal
		Reason, Outcome, Retry string
		After                  int64 `json:"retry_after_ms"`
	}](t, "errors") {
		f := faultOf(t, c.Failure)
		if f.Reason != c.Reason || f.MayBeApplied != (c.Outcome == "UNKNOWN") || retries[f.Retry] != c.Retry || f.RetryAfter.Milliseconds() != c.After {
			t.Errorf("case %d is read as %+v", i, *f)
		}
	}
}

func TestRetryDecidesAsInTheVectors(t *testing.T) {
	silences := []string{"", "circuit_open", "unreachable", "lost", "timed_out", "closed"}
	steps := []string{"fail", "too_late", "follow", "same", "elsewhere", "refresh"}
	for i, c := range vectors[struct {
		Failure           hexadecimal
		Silence, Decision string
		Attempt           int
		Budget            bool
		Remaining         time.Duration `json:"remaining_ms"`
		Least             int64         `json:"least_ms"`
		Window            int64         `json:"window_ms"`
	}](t, "retry") {
		f := &fault.Fault{Silence: fault.Silence(slices.Index(silences, c.Silence))}
		if c.Silence == "" {
			f = faultOf(t, c.Failure)
		}
		d := retry.Decide(f, retry.Attempt{Number: c.Attempt, Remaining: c.Remaining * time.Millisecond, Budget: c.Budget})
		if steps[d.Step] != c.Decision || d.Least.Milliseconds() != c.Least || d.Window.Milliseconds() != c.Window {
			t.Errorf("case %d is decided as %s, %+v", i, steps[d.Step], d)
		}
	}
}

func TestWritesAreNumberedAsInTheVectors(t *testing.T) {
	type step struct {
		Begin, Finish, Look string
		Pass, Client        int
		Sequence            uint64 `json:",string"`
		Lowest              uint64 `json:"lowest_unfinished,string"`
	}
	for i, c := range vectors[struct{ Steps []step }](t, "sessions") {
		var lane session.Lane
		writes, clients := map[string]*session.Write{}, map[string]int{}
		for j, s := range c.Steps {
			for range s.Pass {
				lane.Begin().Finish()
			}
			switch {
			case s.Begin != "":
				writes[s.Begin] = lane.Begin()
			case s.Finish != "":
				writes[s.Finish].Finish()
			case s.Look != "":
				told := writes[s.Look].Session()
				id := string(told.GetClientId())
				if _, known := clients[id]; !known {
					clients[id] = len(clients)
				}
				if clients[id] != s.Client || told.GetSequence() != s.Sequence || told.GetLowestUnfinished() != s.Lowest {
					t.Errorf("case %d, step %d: client %d, %v", i, j, clients[id], told)
				}
			}
		}
	}
}

func TestTheCircuitAdmitsAsInTheVectors(t *testing.T) {
	type step struct {
		Do, Admission string
		At            int64 `json:"at_ms"`
	}
	for i, c := range vectors[struct{ Steps []step }](t, "circuit") {
		var one circuit.Circuit
		for j, s := range c.Steps {
			switch now := time.UnixMilli(s.At); s.Do {
			case "fail":
				one.Failed(now, 0)
			case "succeed":
				one.Succeeded()
			default:
				if told := []string{"go", "probe", "refused"}[one.Admit(now)]; told != s.Admission {
					t.Errorf("case %d, step %d: %s", i, j, told)
				}
			}
		}
	}
}

func TestTheBudgetGrantsAsInTheVectors(t *testing.T) {
	type step struct{ Earn, Spend, Granted int }
	for i, c := range vectors[struct{ Steps []step }](t, "budget") {
		var one budget.Budget
		for j, s := range c.Steps {
			for range s.Earn {
				one.Earn()
			}
			granted := 0
			for range s.Spend {
				if one.Spend() {
					granted++
				}
			}
			if granted != s.Granted {
				t.Errorf("case %d, step %d: %d are granted", i, j, granted)
			}
		}
	}
}

func TestLocksAreHeldAsInTheVectors(t *testing.T) {
	type claim struct {
		Value string
		Token Version `json:",string"`
	}
	for i, c := range vectors[struct {
		Claims  []claim
		Holders []string
	}](t, "locks") {
		var entries []Entry
		for _, one := range c.Claims {
			entries = append(entries, Entry{Value: []byte(one.Value), Version: one.Token})
		}
		var holders []string
		for _, one := range readClaims(entries) {
			if one.Holds {
				holders = append(holders, strconv.FormatUint(uint64(one.Token), 10))
			}
		}
		if !slices.Equal(holders, c.Holders) {
			t.Errorf("case %d is held by %v", i, holders)
		}
	}
}

func TestPositionsAreStoredAsInTheVectors(t *testing.T) {
	type position struct {
		Start, End hexadecimal
		Place      uint64 `json:",string"`
	}
	for i, c := range vectors[struct {
		Reached []position
		Stored  hexadecimal
	}](t, "positions") {
		var positions keys.Positions
		for _, one := range c.Reached {
			positions.Reach(keys.Range{Start: string(one.Start), End: string(one.End)}, one.Place)
		}
		read, ok := keys.ParsePositions([]byte(c.Stored))
		if string(positions.Bytes()) != string(c.Stored) || !ok || string(read.Bytes()) != string(c.Stored) {
			t.Errorf("case %d is stored as %x, and read as %x", i, positions.Bytes(), read.Bytes())
		}
	}
}

func TestTimeoutsGrowAfterSlowAttemptsAndWithTheSizeOfARequest(t *testing.T) {
	for _, c := range vectors[struct {
		Timeout   int64 `json:"timeout_ms"`
		Elapsed   int64 `json:"elapsed_ms"`
		Next      int64 `json:"next_ms"`
		NextSetup int64 `json:"next_setup_ms"`
	}](t, "timeouts") {
		timeout, elapsed := time.Duration(c.Timeout)*time.Millisecond, time.Duration(c.Elapsed)*time.Millisecond
		next, setup := timeouts.Next(timeout, elapsed), timeouts.NextSetup(timeout, elapsed)
		if next.Milliseconds() != c.Next || setup.Milliseconds() != c.NextSetup {
			t.Errorf("%+v: got %v and %v", c, next, setup)
		}
	}
	for _, c := range vectors[struct {
		Bytes     int
		Allowance int64 `json:"allowance_ms"`
	}](t, "sizes") {
		if got := timeouts.SizeAllowance(c.Bytes); got.Milliseconds() != c.Allowance {
			t.Errorf("%+v: got %v", c, got)
		}
	}
}

func TestSilentStreamsAreCheckedAtTheSameTimes(t *testing.T) {
	for _, c := range vectors[struct {
		Silence int64 `json:"silence_ms"`
		Delay   int64 `json:"delay_ms"`
	}](t, "silence") {
		if got := timeouts.SilenceCheckDelay(time.Duration(c.Silence) * time.Millisecond); got.Milliseconds() != c.Delay {
			t.Errorf("%+v: got %v", c, got)
		}
	}
}

func TestConsumersReceiveTheSameKeys(t *testing.T) {
	for i, c := range vectors[struct{ Commit, Delivered []string }](t, "consumers") {
		var commit []Event
		for _, key := range c.Commit {
			var event Event
			event.Key = key
			commit = append(commit, event)
		}
		var delivered []string
		for _, event := range deliverable(commit) {
			delivered = append(delivered, event.Key)
		}
		if !slices.Equal(delivered, c.Delivered) {
			t.Errorf("case %d delivers %q", i, delivered)
		}
	}
}

func TestOrderedKeysHaveTheTextsOfTheVectors(t *testing.T) {
	type part struct {
		String  *string
		Integer string
		Time    *time.Time
	}
	for i, c := range vectors[struct {
		Parts []part
		Key   *string
		Bytes *hexadecimal
		Split []string
	}](t, "ordered_keys") {
		if c.Bytes != nil {
			if split, err := SplitKey(string(*c.Bytes)); !slices.Equal(split, c.Split) || (err != nil) != (c.Split == nil) {
				t.Errorf("case %d is split into %q, %v", i, split, err)
			}
			continue
		}
		var parts []any
		for _, one := range c.Parts {
			if one.String != nil {
				parts = append(parts, *one.String)
			} else if one.Time != nil {
				parts = append(parts, *one.Time)
			} else if n, _ := new(big.Int).SetString(one.Integer, 10); n.IsInt64() {
				parts = append(parts, n.Int64())
			} else if n.IsUint64() {
				parts = append(parts, n.Uint64())
			} else {
				parts = append(parts, n)
			}
		}
		key, err := JoinKey(parts...)
		prefix, _ := KeyPrefix(parts...)
		split, _ := SplitKey(key)
		if c.Key == nil && !errors.Is(err, ErrInvalidRequest) || c.Key != nil && (key != *c.Key || prefix != key+"/" || !slices.Equal(split, c.Split)) {
			t.Errorf("case %d gives %q, %q, %q, %v", i, key, prefix, split, err)
		}
	}
}

func TestCursorsHaveTheTextsOfTheVectors(t *testing.T) {
	for _, c := range vectors[struct {
		Text  string
		Bytes *hexadecimal
	}](t, "cursors") {
		cursor, err := decodeCursor(c.Text)
		if (err != nil) != (c.Bytes == nil) || err == nil && (string(cursor) != string(*c.Bytes) || encodeCursor(cursor) != c.Text) {
			t.Errorf("%q is decoded as %x, %v", c.Text, cursor, err)
		}
	}
}

func TestRedeliveriesWaitAsInTheVectors(t *testing.T) {
	for _, c := range vectors[struct {
		Attempt int
		Delay   int64 `json:"delay_ms"`
	}](t, "redelivery") {
		if got := redeliveryBackoff(c.Attempt); got.Milliseconds() != c.Delay {
			t.Errorf("%+v: got %v", c, got)
		}
	}
}
