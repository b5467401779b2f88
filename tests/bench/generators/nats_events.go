// Events in a JetStream stream of three replicas in files: publishers that wait for each acknowledgment, and consumers of
// one durable pull consumer. These acknowledge every event, and wait for the confirmation of the last one of each batch.

package main

import (
	"errors"
	"time"

	"github.com/nats-io/nats.go"
)

const stream = "events"

func openEvents(endpoint string, _ []string, operation string) (connection, error) {
	conn, err := nats.Connect("nats://" + endpoint)
	if err != nil {
		return nil, err
	}
	events, err := conn.JetStream(nats.MaxWait(requestTimeout))
	if err != nil {
		return nil, err
	}
	if operation == "consume" {
		return consumer(events)
	}
	for deadline := time.Now().Add(20 * time.Second); operation == "load"; {
		_, err = events.AddStream(
			&nats.StreamConfig{Name: stream, Subjects: []string{stream}, Replicas: 3, Storage: nats.FileStorage})
		if err == nil {
			break
		}
		if time.Now().After(deadline) {
			return nil, err
		}
		time.Sleep(200 * time.Millisecond)
	}
	return func(_ string, _ string, timeout time.Duration) error {
		_, err := events.Publish(stream, value, nats.AckWait(timeout))
		return err
	}, nil
}

func consumer(events nats.JetStreamContext) (connection, error) {
	// The first consumer creates the group, at the start of the stream.
	mine, err := events.PullSubscribe(stream, group, nats.AckExplicit(), nats.DeliverAll())
	if err != nil {
		return nil, err
	}
	return batches(func(timeout time.Duration) (int, error) {
		found, err := mine.Fetch(batchSize, nats.MaxWait(timeout))
		if err != nil {
			return 0, err
		}
		for place, event := range found {
			if len(event.Data) != valueBytes {
				return 0, errors.New("the event is not what was published")
			}
			if place < len(found)-1 {
				err = event.Ack()
			} else {
				err = event.AckSync()
			}
			if err != nil {
				return 0, err
			}
		}
		return len(found), nil
	}), nil
}

func main() {
	connectionsMax = publishersMax
	run(openEvents)
}
