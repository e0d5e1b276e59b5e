// What scenarios cannot show, against the fake cluster: contexts, closing, bad arguments, and what is special to Go.

package kv_test

import (
	"context"
	"errors"
	"fmt"
	"net"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	"example.com/kv"
	"golang.org/x/sync/errgroup"
	"google.golang.org/protobuf/reflect/protoregistry"
)

// deadAddress refuses connections. It is the local end of a connection, so no other server gets its port during the test.
func deadAddress(t *testing.T) string {
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	dialer := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)}}
	conn := must(dialer.Dial("tcp", listener.Addr().String()))
	t.Cleanup(func() { succeeds(t, errors.Join(conn.Close(), listener.Close())) })
	return conn.LocalAddr().String()
}

func TestACancelledWriteHasAnUnknownOutcomeAndFreesItsSequence(t *testing.T) {
	f := startFake(t, "1")
	client := connect(t, f.endpoints)
	f.tell("reply n1 hold")
	ctx, cancel := context.WithCancel(t.Context())
	ended := begin(func() error { return errorOf(client.Put(ctx, "a", nil)) })
	f.tell("sent 1")
	cancel()
	err := await(t, ended)
	fails(t, err, kv.ErrCancelled, kv.Unknown)
	equal(t, errors.Is(err, context.Canceled), true)
	must(client.Put(t.Context(), "a", nil))
	equal(t, f.tell("sent 1").Sent[0], "send n1 put shard=10 epoch=1 client=0 seq=2")
}

func TestNothingIsSentUnderAContextThatHasEnded(t *testing.T) {
	f := startFake(t, "1")
	client := connect(t, f.endpoints)
	cancelled, cancel := context.WithCancel(t.Context())
	cancel()
	fails(t, errorOf(client.Put(cancelled, "a", nil)), kv.ErrCancelled, kv.NotApplied)
	late, cancel := context.WithTimeout(t.Context(), -time.Second)
	defer cancel()
	err := errorOf(client.Put(late, "a", nil))
	fails(t, err, kv.ErrDeadlineExceeded, kv.NotApplied)
	equal(t, errors.Is(fmt.Errorf("wrapped: %w", err), context.DeadlineExceeded), true)
	must(client.Get(t.Context(), "a"))
	equal(t, len(f.tell("sent 1").Sent), 1)
}

func TestTheDeadlineOfAContextTakesThePlaceOfTheClients(t *testing.T) {
	f := startFake(t, "1")
	client := must(kv.New(f.endpoints, patient(kv.WithTimeout(time.Millisecond))...))
	defer client.Close()
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	// Connecting and the pause before a retry outlast the client's own time.
	f.tell("reply n1 overloaded")
	succeeds(t, errorOf(client.Get(ctx, "a")))
	f.tell("reply n1 hold")
	fails(t, errorOf(client.Get(t.Context(), "a")), kv.ErrDeadlineExceeded, kv.NotApplied)
}

func TestCloseFailsWhatIsInFlightAndLeavesNoGoroutine(t *testing.T) {
	f := startFake(t, "3 shards=3")
	client := connect(t, f.endpoints)
	lease := must(client.Lease(t.Context(), time.Hour))
	f.tell("sent 1")
	for _, node := range []string{"n1", "n2", "n3"} {
		f.tell("reply " + node + " hold")
	}
	ended := begin(func() error { return errorOf(client.Put(t.Context(), "a", nil)) })
	f.tell("sent 1")
	client.Close()
	fails(t, await(t, ended), kv.ErrClosed, kv.Unknown)
	await(t, lease.Lost())
	fails(t, errorOf(client.Put(t.Context(), "a", nil)), kv.ErrClosed, kv.NotApplied)
	fails(t, errorOf(client.Keyspace("other").Watch(t.Context(), kv.All())), kv.ErrClosed, kv.NotApplied)
	fails(t, errorOf(client.Lock(t.Context(), "a")), kv.ErrClosed, kv.NotApplied)
	eventually(t, func() bool {
		stacks := make([]byte, 1<<20)
		all := string(stacks[:runtime.Stack(stacks, true)])
		return !strings.Contains(all, "google.golang.org/grpc") && !strings.Contains(all, "example.com/kv/internal")
	})
}

func TestBadSettingsAreRefusedWithWhatIsWrong(t *testing.T) {
	here := []string{deadAddress(t)}
	for _, c := range []struct {
		endpoints []string
		option    kv.Option
		says      string
	}{
		{nil, nil, "at least one"},
		{[]string{" , "}, nil, "at least one"},
		{[]string{"http://" + here[0]}, nil, "is a URL"},
		{[]string{"localhost"}, nil, "has no port"},
		{[]string{"localhost:70000"}, nil, "no port in the range 1 to 65535"},
		{[]string{here[0] + " " + here[0]}, nil, "put commas"},
		{[]string{"ann:secret@" + here[0]}, nil, "contains @"},
		{here, kv.WithTimeout(0), "timeout: must be positive"},
		{here, kv.WithConnectTimeout(-1), "connect timeout"},
		{here, kv.WithCA([]byte("ca.pem")), "holds no certificate"},
		{here, kv.WithBearer("a secret"), "one word"},
		// New connects to nothing.
		{[]string{"node.invalid:1"}, kv.WithBearer("secret"), "cannot be sent in plaintext"},
	} {
		options := slices.DeleteFunc([]kv.Option{c.option}, func(o kv.Option) bool { return o == nil })
		err := errorOf(kv.New(c.endpoints, options...))
		fails(t, err, kv.ErrInvalidRequest, kv.NotApplied)
		if !strings.Contains(err.Error(), c.says) || strings.Contains(err.Error(), "secret") {
			t.Errorf("%q should say %q", err, c.says)
		}
	}
}

func TestConnectNamesAllThatDoNotAnswer(t *testing.T) {
	dead := []string{deadAddress(t), deadAddress(t)}
	err := errorOf(kv.Connect(t.Context(), dead, patient()...))
	fails(t, err, kv.ErrUnreachable, kv.NotApplied)
	equal(t, strings.Contains(err.Error(), dead[0]) && strings.Contains(err.Error(), dead[1]), true)
}

func TestBadArgumentsAreRefusedAndBreakNoCallOfOthers(t *testing.T) {
	f, ctx := startFake(t, "1"), t.Context()
	client := connect(t, f.endpoints)
	f.tell("reply n1 hold")
	held := begin(func() error { return errorOf(client.Put(ctx, "held", nil)) })
	f.tell("sent 1")
	scan := func(option kv.ScanOption) (err error) {
		for _, err = range client.Scan(ctx, kv.All(), option) {
			continue
		}
		return err
	}
	for _, err := range []error{
		errorOf(client.Put(ctx, "a", make([]byte, 9<<20))),
		errorOf(client.Put(ctx, "a", nil, kv.TTL(0))),
		errorOf(client.Get(ctx, "a", kv.Stale(-1))),
		errorOf(client.Keyspace("\xff").Get(ctx, "a")),
		errorOf(client.CompareAndSet(ctx, kv.Condition{}, nil)),
		errorOf(client.Batch(ctx)),
		errorOf(client.Batch(ctx, nil)),
		errorOf(client.Batch(ctx, kv.Operation{})),
		errorOf(client.Transact(ctx, nil)),
		errorOf(client.Watch(ctx, kv.All(), kv.After(kv.Position("none")))),
		errorOf(client.Lease(ctx, 0)),
		errorOf(client.Lock(ctx, "")),
		errorOf(client.Lock(ctx, "a", kv.Among(0))),
		scan(kv.PageSize(0)),
		scan(kv.Limit(-1)),
	} {
		fails(t, err, kv.ErrInvalidRequest, kv.NotApplied)
	}
	must(client.Get(ctx, "a"))
	equal(t, strings.Join(f.tell("sent 1").Sent, "\n"), "send n1 get shard=10 epoch=1")
	equal(t, len(held), 0)
}

func TestADurationWithoutAUnitIsRefusedWhereverOneIsTaken(t *testing.T) {
	f, ctx := startFake(t, "1"), t.Context()
	client := connect(t, f.endpoints)
	var scanned error
	for _, scanned = range client.Scan(ctx, kv.All(), kv.Stale(60)) {
		continue
	}
	for i, err := range []error{
		errorOf(kv.New(f.endpoints, kv.WithTimeout(60))),
		errorOf(kv.New(f.endpoints, kv.WithAttemptTimeout(60))),
		errorOf(kv.New(f.endpoints, kv.WithConnectTimeout(60))),
		errorOf(kv.New(f.endpoints, kv.WithKeepalive(60, time.Second))),
		errorOf(kv.New(f.endpoints, kv.WithKeepalive(time.Second, 60))),
		errorOf(client.Put(ctx, "a", nil, kv.TTL(60))),
		errorOf(client.Batch(ctx, kv.Put("a", nil, kv.TTL(60)))),
		errorOf(client.Expire(ctx, "a", 60)),
		errorOf(client.Get(ctx, "a", kv.Stale(60))),
		scanned,
		errorOf(client.Snapshot(ctx, 60)),
		errorOf(client.Lease(ctx, 60)),
		errorOf(client.Lock(ctx, "a", kv.ClaimTTL(60))),
	} {
		fails(t, err, kv.ErrInvalidRequest, kv.NotApplied)
		if !strings.Contains(err.Error(), "is 60ns, less than a millisecond: multiply by a unit") {
			t.Errorf("call %d says %q", i, err)
		}
	}
	must(client.Put(ctx, "a", nil, kv.TTL(time.Millisecond)))
	must(client.Get(ctx, "a", kv.Stale(0)))
}

func TestEachCallerGetsItsOwnAnswerInWhateverOrderTheyCome(t *testing.T) {
	f := startFake(t, "2 shards=4")
	client := connect(t, f.endpoints)
	f.tell("reverse")
	var callers errgroup.Group
	for i := range 300 {
		callers.Go(func() error {
			key := fmt.Sprint("key ", i)
			version, err := client.Put(t.Context(), key, []byte(key))
			if err != nil {
				return err
			}
			entry, err := client.Get(t.Context(), key)
			if err == nil && (string(entry.Value) != key || entry.Version != version) {
				return fmt.Errorf("%s is answered with %v", key, entry)
			}
			return err
		})
	}
	succeeds(t, callers.Wait())
}

func TestANilValueIsAnEmptyOneAndDeletesNothing(t *testing.T) {
	client := connect(t, startFake(t, "1").endpoints)
	equal(t, must(client.CompareAndSet(t.Context(), kv.IfAbsent("a"), nil)).Applied, true)
	equal(t, must(client.CompareAndDelete(t.Context(), kv.IfValue("a", nil))).Applied, true)
	equal(t, must(client.Get(t.Context(), "a")), nil)
}

func TestAScanReadsOnlyWhatItsLoopTakesAndEachKeyOnceAcrossSplits(t *testing.T) {
	f := startFake(t, "2 shards=2")
	client := connect(t, f.endpoints)
	var keys, found []string
	for i := range 40 {
		keys = append(keys, fmt.Sprintf("k%02d", i))
		must(client.Put(t.Context(), keys[i], nil))
	}
	f.tell("sent 40")
	entries := client.Scan(t.Context(), kv.Prefix("k"), kv.PageSize(3))
	for range entries {
		break
	}
	equal(t, len(f.tell("sent 1").Sent), 1)
	for entry, err := range entries {
		succeeds(t, err)
		if found = append(found, entry.Key); len(found)%8 == 0 {
			f.tell(fmt.Sprint("split ", len(found)*390))
		}
	}
	slices.Sort(found)
	equal(t, slices.Equal(found, keys), true)
}

func TestKeysThatASplitHasPartedAreStillReadTogether(t *testing.T) {
	f := startFake(t, "1")
	client := connect(t, f.endpoints)
	must(client.Batch(t.Context(), kv.Put("a", []byte("1")), kv.Put("b", []byte("2"))))
	f.tell("split 8000")
	found := must(client.GetMany(t.Context(), []string{"b", "none", "a", "b"}))
	equal(t, found[1], nil)
	equal(t, fmt.Sprintf("%s%s%s", found[0].Value, found[2].Value, found[3].Value), "212")
}

func TestATransactionKeepsNoSliceOfItsCallerAndEndsWithItsFunction(t *testing.T) {
	client := connect(t, startFake(t, "1").endpoints)
	var kept *kv.Tx
	must(client.Transact(t.Context(), func(ctx context.Context, tx *kv.Tx) error {
		value := []byte("1")
		tx.Put("a", value)
		value[0] = '2'
		must(tx.Get(ctx, "a")).Value[0] = '3'
		kept = tx
		return nil
	}))
	equal(t, string(must(client.Get(t.Context(), "a")).Value), "1")
	fails(t, errorOf(kept.Get(t.Context(), "a")), kv.ErrClosed, kv.NotApplied)
}

func TestTheErrorOfATransactionsFunctionComesBackAsItIs(t *testing.T) {
	client, own := connect(t, startFake(t, "1").endpoints), errors.New("own")
	equal(t, errorOf(client.Transact(t.Context(), func(_ context.Context, tx *kv.Tx) error {
		tx.Put("a", nil)
		return own
	})), own)
	equal(t, must(client.Get(t.Context(), "a")), nil)
}

func TestATransactionThatWasCancelledWritesNothingWhateverItsFunctionReturns(t *testing.T) {
	client := connect(t, startFake(t, "1").endpoints)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	fails(t, errorOf(client.Transact(ctx, func(ctx context.Context, tx *kv.Tx) error {
		tx.Put("a", nil)
		cancel()
		<-ctx.Done()
		return nil
	})), kv.ErrCancelled, kv.NotApplied)
	equal(t, must(client.Get(t.Context(), "a")), nil)
}

func TestATransactionWhoseSecondScanFindsANewKeyRunsAgain(t *testing.T) {
	client, runs := connect(t, startFake(t, "1").endpoints), 0
	stop := errors.New("it ran again")
	equal(t, errorOf(client.Transact(t.Context(), func(ctx context.Context, tx *kv.Tx) error {
		if runs++; runs > 1 {
			return stop
		}
		before := must(tx.Scan(ctx, kv.Prefix("{t}:")))
		must(client.Put(ctx, "{t}:new", nil))
		must(tx.Scan(ctx, kv.Prefix("{t}:")))
		tx.Put("count", fmt.Append(nil, len(before)))
		return nil
	})), stop)
}

func TestALeaseIsLostOnceNobodyCanTellThatItLives(t *testing.T) {
	f := startFake(t, "1")
	lease := must(connect(t, f.endpoints).Lease(t.Context(), time.Second))
	f.tell("kill n1")
	await(t, lease.Lost())
}

func TestALockThatCouldNotBeLookedAtIsNotSaidToBeHeld(t *testing.T) {
	f := startFake(t, "1")
	client := must(kv.New(f.endpoints, kv.WithTimeout(500*time.Millisecond)))
	defer client.Close()
	f.tell("reply n1 serve")
	f.tell("reply n1 hold")
	equal(t, errors.Is(errorOf(client.Lock(t.Context(), "a", kv.WaitAtMost(0))), kv.ErrDeadlineExceeded), true)
}

func TestAClaimIsWithdrawnAlsoIfThatTakesLongerThanItsCallerWaits(t *testing.T) {
	f := startFake(t, "1")
	holder, late := connect(t, f.endpoints), connect(t, f.endpoints, kv.WithAttemptTimeout(1500*time.Millisecond))
	must(holder.Lock(t.Context(), "a", kv.ClaimTTL(time.Hour)))
	f.tell("sent 2")
	f.tell("reply n1 serve")
	f.tell("reply n1 hold")
	f.tell("reply n1 hold")
	ctx, cancel := context.WithCancel(t.Context())
	ended := begin(func() error { return errorOf(late.Lock(ctx, "a", kv.ClaimTTL(time.Hour))) })
	f.tell("sent 2")
	cancel()
	equal(t, errors.Is(await(t, ended), kv.ErrCancelled), true)
	f.tell("sent 1")
	eventually(t, func() bool { return len(must(holder.Claims(t.Context(), "a"))) == 1 })
}

func TestNoWayToPrintAClientShowsItsSecret(t *testing.T) {
	for _, option := range []kv.Option{kv.WithBearer("secret"), kv.WithPassword("ann", "secret")} {
		client := must(kv.New([]string{deadAddress(t)}, option))
		defer client.Close()
		equal(t, strings.Contains(fmt.Sprintf("%v %+v %#v %+v %#v", client, client, client, *client, *client), "secret"), false)
	}
}

func TestTheNamesOfKvProtoStayFreeForAProgramsOwnStubs(t *testing.T) {
	for file := range protoregistry.GlobalFiles.RangeFiles {
		if strings.HasPrefix(file.Path(), "kv/") || strings.HasPrefix(string(file.Package()), "kv.") {
			t.Errorf("%s registers %s", file.Path(), file.Package())
		}
	}
}
