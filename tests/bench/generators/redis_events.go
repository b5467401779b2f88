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
	conn, err := redis.Dial("tcp", endpoint, redis.DialReadTimeout(requestTimeout), redis.DialWriteTimeout(requestTimeout))
	if err != nil {
		return nil, err
	}
	if operation == "consume" {
		return consumer(conn)
	}
	return func(_ string, _ string, _ time.Duration) error {
		_, err := conn.Do("XADD", stream, "*", "data", value)
		return err
	}, nil
}

func consumer(conn redis.Conn) (connection, error) {
	// The first consumer creates the group, at the start of the stream.
	_, err := conn.Do("XGROUP", "CREATE", stream, group, "0")
	if err != nil && !strings.HasPrefix(err.Error(), "BUSYGROUP") {
		return nil, err
	}
	name := fmt.Sprintf("consumer%d", atomic.AddInt64(&consumers, 1))
	return batches(func(timeout time.Duration) (int, error) {
		result, err := redis.Values(conn.Do("XREADGROUP", "GROUP", group, name, "COUNT", batchSize,
			"BLOCK", timeout.Milliseconds()/2, "STREAMS", stream, ">"))
		if err != nil {
			return 0, err
		}
		// One stream: its name, and its events, each an id and its fields.
		one, err := redis.Values(result[0], nil)
		if err != nil {
			return 0, err
		}
		found, err := redis.Values(one[1], nil)
		if err != nil {
			return 0, err
		}
		done := redis.Args{stream, group}
		for _, each := range found {
			event, err := redis.Values(each, nil)
			if err != nil {
				return 0, err
			}
			fields, err := redis.ByteSlices(event[1], nil)
			if err != nil {
				return 0, err
			}
			if len(fields) != 2 || len(fields[1]) != valueBytes {
				return 0, errors.New("the event is not what was published")
			}
			done = done.Add(event[0])
		}
		acknowledged, err := redis.Int(conn.Do("XACK", done...))
		if err == nil && acknowledged != len(found) {
			err = fmt.Errorf("%d of %d events were acknowledged", acknowledged, len(found))
		}
		return len(found), err
	}), nil
}

func main() {
	connectionsMax = publishersMax
	run(openEvents)
}
