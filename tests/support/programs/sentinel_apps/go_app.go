// A job is a write that is read back. The arguments and the ledger are those of ledger.py.
package main

import (
	"context"
	"fmt"
	"os"
	"strconv"
	"syscall"
	"time"
	"unsafe"
)

const clockMonotonic = 1

func note(event string, job int) {
	var now syscall.Timespec // Go's own clock does not reveal its monotonic reading
	syscall.Syscall(syscall.SYS_CLOCK_GETTIME, clockMonotonic, uintptr(unsafe.Pointer(&now)), 0)
	ledger, err := os.OpenFile(os.Getenv("JOBS_DIR")+"/events", os.O_APPEND|os.O_CREATE|os.O_WRONLY, 0o644)
	if err != nil {
		panic(err)
	}
	defer ledger.Close()
	fmt.Fprintf(ledger, "%d.%09d %s %d %d\n", now.Sec, now.Nsec, event, job, os.Getpid())
}

func main() {
	client, ctx := connect(), context.Background()
	double := func(job int) (int, error) {
		key := fmt.Sprint("job:", job)
		if err := client.Set(ctx, key, 2*job, 0).Err(); err != nil {
			return 0, err
		}
		values, err := client.MGet(ctx, key).Result() // unlike Get, it reports a missing key without an error
		if err != nil || values[0] == nil {
			return 0, err
		}
		return strconv.Atoi(values[0].(string))
	}
	if os.Args[1] == "result" {
		result, err := double(21)
		fmt.Println(err, result)
		return
	}
	count, _ := strconv.Atoi(os.Args[1])
	pause, _ := time.ParseDuration(os.Args[2] + "s")
	for job := 100; job < 100+count; job++ {
		fmt.Scanln()
		note("sent", job)
		if result, err := double(job); err != nil {
			fmt.Println(err)
			note("failed", job)
		} else {
			note("acknowledged", job)
			note(map[bool]string{true: "ran", false: "lost"}[result == 2*job], job)
		}
		time.Sleep(pause)
	}
}
