// Events in a stream of the Redis protocol: publishers that wait for each XADD, and consumers of one group, who acknowledge
// each batch with one XACK and wait for its answer.

package main

import (
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"time"

	"github.com/gomodule/redigo/redis"
)

const stream = "events"

var consumers int64

func openEvents(endpoint string, _ []string, operation string) (connection, error) {
	link, problem := redis.Dial("tcp", endpoint, redis.DialReadTimeout(patience), redis.DialWriteTimeout(patience))
	if problem != nil {
		return nil, problem
	}
	if operation == "consume" {
		return consumer(link)
	}
	return func(_ string, _ string, _ time.Duration) error {
		_, problem := link.Do("XADD", stream, "*", "data", value)
		return problem
	}, nil
}

func consumer(link redis.Conn) (connection, error) {
	// The first consumer creates the group, at the start of the stream.
	_, problem := link.Do("XGROUP", "CREATE", stream, group, "0")
	if problem != nil && !strings.HasPrefix(problem.Error(), "BUSYGROUP") {
		return nil, problem
	}
	name := fmt.Sprintf("consumer%d", atomic.AddInt64(&consumers, 1))
	return batches(func(within time.Duration) (int, error) {
		told, problem := redis.Values(link.Do("XREADGROUP", "GROUP", group, name, "COUNT", together,
			"BLOCK", within.Milliseconds()/2, "STREAMS", stream, ">"))
		if problem != nil {
			return 0, problem
		}
		// One stream: its name, and its events, each an id and its fields.
		one, problem := redis.Values(told[0], nil)
		if problem != nil {
			return 0, problem
		}
		found, problem := redis.Values(one[1], nil)
		if problem != nil {
			return 0, problem
		}
		done := redis.Args{stream, group}
		for _, each := range found {
			event, problem := redis.Values(each, nil)
			if problem != nil {
				return 0, problem
			}
			fields, problem := redis.ByteSlices(event[1], nil)
			if problem != nil {
				return 0, problem
			}
			if len(fields) != 2 || len(fields[1]) != valueBytes {
				return 0, errors.New("the event is not what was published")
			}
			done = done.Add(event[0])
		}
		acknowledged, problem := redis.Int(link.Do("XACK", done...))
		if problem == nil && acknowledged != len(found) {
			problem = fmt.Errorf("%d of %d events were acknowledged", acknowledged, len(found))
		}
		return len(found), problem
	}), nil
}

func main() {
	connectionsMax = publishersMax
	run(openEvents)
}
