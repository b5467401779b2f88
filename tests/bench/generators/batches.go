// Shared by the generators of events. Each publisher and each consumer has its own connection, like independent programs.

package main

import (
	"fmt"
	"time"
)

const publishersMax = 64

// The number of events that a consumer fetches at a time.
const batchSize = 100

// Each run has a new group, so it starts at the first event.
var group = fmt.Sprintf("group%d", time.Now().UnixNano())

// An operation is one event. The first operation of a batch fetches and acknowledges the whole batch; the others return at once.
func batches(take func(timeout time.Duration) (int, error)) connection {
	left := 0
	return func(_ string, _ string, timeout time.Duration) error {
		if left == 0 {
			taken, err := take(timeout)
			if err != nil {
				return err
			}
			left = taken
		}
		left--
		return nil
	}
}
