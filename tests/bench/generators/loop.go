// The closed loop that all generators in Go share: clients that each do one operation after the other, over at most
// `connectionsMax` connections. native.py describes the options and the output.

package main

import (
	"bufio"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"os"
	"runtime"
	"sort"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"
)

var connectionsMax = 8

const valueBytes = 100

// The timeout of one attempt of the operation `writes`.
const attemptTimeout = 250 * time.Millisecond
const requestTimeout = 10 * time.Second

// A connection is a function that runs one operation on a key, with a timeout.
type connection func(operation string, key string, timeout time.Duration) error

// Opens one connection to one endpoint.
type opener func(endpoint string, all []string, operation string) (connection, error)

var value = []byte(strings.Repeat("x", valueBytes))

type result struct {
	Operations int     `json:"operations"`
	Seconds    float64 `json:"seconds"`
	Total      int64   `json:"total"`
	P50        float64 `json:"p50_ms"`
	P99        float64 `json:"p99_ms"`
	Worst      float64 `json:"worst_ms"`
	Errors     int64   `json:"errors"`
	Error      *string `json:"error"`
	Threads    int     `json:"threads"`
	CpuShare   float64 `json:"cpu_share"`
}

func cpuSeconds() float64 {
	var used syscall.Rusage
	_ = syscall.Getrusage(syscall.RUSAGE_SELF, &used)
	return float64(used.Utime.Sec+used.Stime.Sec) + float64(used.Utime.Usec+used.Stime.Usec)/1e6
}

func fail(err error) {
	fmt.Fprintln(os.Stderr, err)
	os.Exit(1)
}

func run(open opener) {
	endpoints := flag.String("endpoints", "", "host:port, several with commas")
	operation := flag.String("operation", "put", "put, get, stale, load, writes, publish or consume")
	clients := flag.Int("clients", 1, "operations in flight")
	seconds := flag.Float64("seconds", 3, "measured")
	warmup := flag.Float64("warmup", 0.5, "seconds before")
	keys := flag.Int("keys", 10000, "how many")
	flag.Parse()
	all := strings.Split(*endpoints, ",")
	if *operation == "writes" {
		writes(open, all)
		return
	}
	connections := make([]connection, min(*clients, connectionsMax))
	for i := range connections {
		opened, err := open(all[i%len(all)], all, *operation)
		if err != nil {
			fail(err)
		}
		connections[i] = opened
	}
	names := make([]string, *keys)
	for i := range names {
		names[i] = fmt.Sprintf("key%d", i)
	}
	// These two end after a number of operations, not after a time.
	loading := *operation == "load" || *operation == "consume"
	var next, total, errors int64
	var first atomic.Value
	var group sync.WaitGroup
	times := make([][]float64, *clients)
	begun := time.Now()
	from := begun.Add(time.Duration(*warmup * float64(time.Second)))
	until := from.Add(time.Duration(*seconds * float64(time.Second)))
	var cpu float64
	measuring := time.AfterFunc(time.Until(from), func() { cpu = cpuSeconds() })
	defer measuring.Stop()
	for client := 0; client < *clients; client++ {
		group.Add(1)
		go func(client int) {
			defer group.Done()
			mine := make([]float64, 0, 1<<14)
			for {
				number := atomic.AddInt64(&next, 1) - 1
				start := time.Now()
				if (loading && number >= int64(*keys)) || (!loading && start.After(until)) {
					break
				}
				// A prime that does not divide the number of keys: it visits every key, in a scattered order.
				key := names[(number*7919)%int64(*keys)]
				err := connections[client%len(connections)](*operation, key, requestTimeout)
				end := time.Now()
				atomic.AddInt64(&total, 1)
				if err != nil {
					atomic.AddInt64(&errors, 1)
					first.CompareAndSwap(nil, err.Error())
					time.Sleep(20 * time.Millisecond)
				} else if loading || (end.After(from) && end.Before(until)) {
					mine = append(mine, float64(end.Sub(start).Nanoseconds())/1e6)
				}
			}
			times[client] = mine
		}(client)
	}
	group.Wait()
	share := (cpuSeconds() - cpu) / time.Since(from).Seconds()
	measured := *seconds
	if loading {
		measured = time.Since(begun).Seconds()
	}
	merged := []float64{}
	for _, mine := range times {
		merged = append(merged, mine...)
	}
	sort.Float64s(merged)
	at := func(part float64) float64 {
		if len(merged) == 0 {
			return 0
		}
		return merged[int(part*float64(len(merged)-1))]
	}
	answer := result{Operations: len(merged), Seconds: measured, Total: total, P50: at(0.5), P99: at(0.99), Worst: at(1),
		Errors: errors, Threads: runtime.GOMAXPROCS(0), CpuShare: share}
	if text, ok := first.Load().(string); ok {
		answer.Error = &text
	}
	if err := json.NewEncoder(os.Stdout).Encode(answer); err != nil {
		fail(err)
	}
}

// Sends one write after the other, and moves to the next endpoint after a failure.
func writes(open opener, all []string) {
	go func() {
		_, _ = io.Copy(io.Discard, os.Stdin)
		os.Exit(0)
	}()
	connections := make([]connection, len(all))
	for i, endpoint := range all {
		opened, err := open(endpoint, all, "writes")
		if err != nil {
			fail(err)
		}
		connections[i] = opened
	}
	out := bufio.NewWriter(os.Stdout)
	for turn := 0; ; {
		if err := connections[turn%len(connections)]("put", "failover", attemptTimeout); err != nil {
			turn++
			time.Sleep(2 * time.Millisecond)
			continue
		}
		fmt.Fprintln(out, ".")
		if err := out.Flush(); err != nil {
			return
		}
	}
}

func min(a, b int) int {
	if a < b {
		return a
	}
	return b
}
