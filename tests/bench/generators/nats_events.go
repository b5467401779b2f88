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
	link, problem := nats.Connect("nats://" + endpoint)
	if problem != nil {
		return nil, problem
	}
	events, problem := link.JetStream(nats.MaxWait(patience))
	if problem != nil {
		return nil, problem
	}
	if operation == "consume" {
		return consumer(events)
	}
	for deadline := time.Now().Add(20 * time.Second); operation == "load"; {
		_, problem = events.AddStream(
			&nats.StreamConfig{Name: stream, Subjects: []string{stream}, Replicas: 3, Storage: nats.FileStorage})
		if problem == nil {
			break
		}
		if time.Now().After(deadline) {
			return nil, problem
		}
		time.Sleep(200 * time.Millisecond)
	}
	return func(_ string, _ string, within time.Duration) error {
		_, problem := events.Publish(stream, value, nats.AckWait(within))
		return problem
	}, nil
}

func consumer(events nats.JetStreamContext) (connection, error) {
	// The first consumer creates the group, at the start of the stream.
	mine, problem := events.PullSubscribe(stream, group, nats.AckExplicit(), nats.DeliverAll())
	if problem != nil {
		return nil, problem
	}
	return batches(func(within time.Duration) (int, error) {
		found, problem := mine.Fetch(together, nats.MaxWait(within))
		if problem != nil {
			return 0, problem
		}
		for place, event := range found {
			if len(event.Data) != valueBytes {
				return 0, errors.New("the event is not what was published")
			}
			if place < len(found)-1 {
				problem = event.Ack()
			} else {
				problem = event.AckSync()
			}
			if problem != nil {
				return 0, problem
			}
		}
		return len(found), nil
	}), nil
}

func main() {
	connectionsMax = publishersMax
	run(openEvents)
}
