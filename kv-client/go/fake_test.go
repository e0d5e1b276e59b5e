// The fake cluster of kv-spec, and what all tests check with.

package kv_test

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"testing"
	"time"

	"example.com/kv"
)

// patience is reached only by a test that fails.
const patience = 60 * time.Second

type fake struct {
	t         *testing.T
	commands  io.Writer
	answers   *json.Decoder
	endpoints []string
}

type fakeAnswer struct {
	Endpoints, Sent []string
}

func startFake(t *testing.T, nodes string) *fake {
	t.Helper()
	if os.Getenv("KV_SPEC") == "" {
		t.Fatal("KV_SPEC has to be the path of the program kv-spec")
	}
	program := exec.Command(os.Getenv("KV_SPEC"), "fake")
	program.Stderr = os.Stderr
	input, output := must(program.StdinPipe()), must(program.StdoutPipe())
	succeeds(t, program.Start())
	t.Cleanup(func() {
		succeeds(t, errors.Join(input.Close(), program.Wait()))
	})
	f := &fake{t: t, commands: input, answers: json.NewDecoder(output)}
	f.endpoints = f.tell("nodes " + nodes).Endpoints
	return f
}

func (f *fake) tell(command string) (answer fakeAnswer) {
	f.t.Helper()
	must(fmt.Fprintln(f.commands, command))
	succeeds(f.t, f.answers.Decode(&answer))
	return answer
}

// patient leaves a busy machine no way to make a request fail, or be sent twice. The given options override it.
func patient(options ...kv.Option) []kv.Option {
	timeouts := []kv.Option{kv.WithTimeout(patience), kv.WithAttemptTimeout(patience), kv.WithConnectTimeout(patience), kv.WithKeepalive(patience, patience)}
	return append(timeouts, options...)
}

func connect(t *testing.T, endpoints []string, options ...kv.Option) *kv.Client {
	t.Helper()
	client, err := kv.Connect(t.Context(), endpoints, patient(options...)...)
	succeeds(t, err)
	t.Cleanup(client.Close)
	return client
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func errorOf[T any](_ T, err error) error {
	return err
}

func succeeds(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func equal[T comparable](t *testing.T, got, want T) {
	t.Helper()
	if got != want {
		t.Fatalf("got %v, want %v", got, want)
	}
}

func fails(t *testing.T, err error, reason kv.Reason, outcome kv.Outcome) {
	t.Helper()
	if failure, ok := errors.AsType[*kv.Error](err); !ok || !errors.Is(err, reason) || failure.Outcome != outcome {
		t.Fatalf("got %#v, want %s and %s", err, reason, outcome)
	}
}

// begin runs a call beside the test.
func begin(call func() error) <-chan error {
	ended := make(chan error, 1)
	go func() { ended <- call() }()
	return ended
}

func await[T any](t *testing.T, from <-chan T) (value T) {
	t.Helper()
	select {
	case value = <-from:
	case <-time.After(patience):
		t.Fatal("nothing came")
	}
	return value
}

func eventually(t *testing.T, holds func() bool) {
	t.Helper()
	for end := time.Now().Add(patience); !holds(); time.Sleep(time.Millisecond) {
		if time.Now().After(end) {
			t.Fatal("the condition never held")
		}
	}
}
