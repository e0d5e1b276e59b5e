package main

import (
	"context"
	"io"
	"log"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"
	"unsafe"
)

type result struct {
	Operations       int     `json:"operations"`
	Errors           int     `json:"errors"`
	Seconds          float64 `json:"seconds"`
	Rate             float64 `json:"rate"`
	P50              float64 `json:"p50_ms"`
	P99              float64 `json:"p99_ms"`
	Max              float64 `json:"max_ms"`
	ClientCPUSeconds float64 `json:"client_cpu_seconds"`
	ServerCPUSeconds float64 `json:"server_cpu_seconds"`
	// Verified events, including those of the warm-up.
	Events int64 `json:"events"`
	// The time from a write to its event.
	EventP99    float64 `json:"event_p99_ms"`
	EventMax    float64 `json:"event_max_ms"`
	Compactions int64   `json:"compactions"`
	// Absent if the deletion failed.
	DeletionSeconds float64 `json:"deletion_seconds,omitempty"`
}

type sample struct {
	latency time.Duration
	failed  bool
}

// summarize includes failed requests in the latencies, so that a timeout shows as a pause.
func summarize(samples []sample, elapsed time.Duration) result {
	summary := result{Seconds: elapsed.Seconds()}
	if len(samples) == 0 {
		return summary
	}
	latencies := make([]time.Duration, len(samples))
	for index, sample := range samples {
		latencies[index] = sample.latency
		if sample.failed {
			summary.Errors++
		}
	}
	slices.Sort(latencies)
	percentile := func(percent int) float64 {
		return float64(latencies[(len(latencies)*percent+99)/100-1].Microseconds()) / 1000
	}
	summary.Operations = len(samples) - summary.Errors
	summary.Rate = float64(summary.Operations) / summary.Seconds
	summary.P50, summary.P99, summary.Max = percentile(50), percentile(99), percentile(100)
	return summary
}

// A recorder collects the latencies of concurrent requests, and logs the cause of their first failure.
type recorder struct {
	mutex        sync.Mutex
	samples      []sample
	firstFailure sync.Once
}

func (r *recorder) record(start time.Time, err error) {
	latency := time.Since(start)
	if err != nil {
		r.firstFailure.Do(func() { log.Printf("the first failed request took %v: %v", latency, err) })
	}
	r.mutex.Lock()
	defer r.mutex.Unlock()
	r.samples = append(r.samples, sample{latency, err != nil})
}

func (r *recorder) snapshot() []sample {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	return r.samples
}

// cpuSeconds adds the CPU time of the processes, which are separated by commas. The id 0 names this process.
//
// It reads Linux's CPU-time clocks, because /proc counts in steps of 10 ms, which is more than a page may take.
func cpuSeconds(pids string) float64 {
	var total time.Duration
	for text := range strings.FieldsSeq(strings.ReplaceAll(pids, ",", " ")) {
		pid, err := strconv.Atoi(text)
		must(err)
		// The result of clock_getcpuclockid(3).
		clock := ^pid<<3 | 2
		var used syscall.Timespec
		if _, _, errno := syscall.Syscall(syscall.SYS_CLOCK_GETTIME, uintptr(clock), uintptr(unsafe.Pointer(&used)), 0); errno != 0 {
			log.Fatalf("cannot read the CPU time of process %d: %v", pid, errno)
		}
		total += time.Duration(used.Nano())
	}
	return total.Seconds()
}

// measure summarizes the samples that are recorded while work runs, with the CPU time of that period.
func (l *load) measure(latencies *recorder, work func()) result {
	client, server := cpuSeconds("0"), cpuSeconds(l.pids)
	start, earlier := time.Now(), len(latencies.snapshot())
	work()
	clientAfter, serverAfter := cpuSeconds("0"), cpuSeconds(l.pids)
	measured := summarize(latencies.snapshot()[earlier:], time.Since(start))
	measured.ClientCPUSeconds, measured.ServerCPUSeconds = clientAfter-client, serverAfter-server
	return measured
}

// An operation sends one request of a client. Its latency counts from start.
type operation func(ctx context.Context, client int, start time.Time) error

// startClients repeats the operation until stop is called, which waits for the requests in flight.
//
// At a fixed rate, a request that finds no free client counts from the time when it was due. Otherwise a pause of the
// server would hide the requests that it delays (coordinated omission).
func (l *load) startClients(latencies *recorder, send operation) (stop func()) {
	running, cancel := context.WithCancel(context.Background())
	var clients sync.WaitGroup
	var scheduled atomic.Int64
	origin := time.Now()
	for client := range l.clients {
		clients.Go(func() {
			for running.Err() == nil {
				start := time.Now()
				if l.rate > 0 {
					start = origin.Add(time.Duration(scheduled.Add(1)) * time.Second / time.Duration(l.rate))
				}
				if early := time.Until(start); early > 0 {
					select {
					case <-running.Done():
						return
					case <-time.After(early):
						start = time.Now()
					}
				}
				latencies.record(start, withTimeout(func(ctx context.Context) error { return send(ctx, client, start) }))
			}
		})
	}
	return func() {
		cancel()
		clients.Wait()
	}
}

// drive repeats the operation during the warm-up and the measured time.
func (l *load) drive(send operation) result {
	var latencies recorder
	stop := l.startClients(&latencies, send)
	time.Sleep(l.warmUp)
	return l.measure(&latencies, func() {
		l.wait(&latencies)
		stop()
	})
}

// wait lets the measured time pass, and reports its intervals.
func (l *load) wait(latencies *recorder) {
	if l.during != nil {
		l.during()
		return
	}
	if l.background {
		report(result{})
		_, err := io.Copy(io.Discard, os.Stdin)
		must(err)
		return
	}
	start, reported := time.Now(), len(latencies.snapshot())
	for end := l.interval; l.interval > 0 && end <= l.duration; end += l.interval {
		time.Sleep(time.Until(start.Add(end)))
		samples := latencies.snapshot()
		report(summarize(samples[reported:], l.interval))
		reported = len(samples)
	}
	time.Sleep(time.Until(start.Add(l.duration)))
}
