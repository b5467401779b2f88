// A JetStream key-value bucket of three replicas. A get goes to the leader of the bucket's stream, which does not confirm
// that it still leads. Any replica serves a stale get.

package main

import (
	"bytes"
	"errors"
	"time"

	"github.com/nats-io/nats.go"
)

const bucket = "bench"

func openNats(endpoint string, all []string, operation string) (connection, error) {
	conn, err := nats.Connect("nats://"+endpoint, nats.MaxReconnects(-1), nats.ReconnectWait(20*time.Millisecond))
	if err != nil {
		return nil, err
	}
	timeout := requestTimeout
	if operation == "writes" {
		timeout = attemptTimeout
	}
	stream, err := conn.JetStream(nats.MaxWait(timeout))
	if err != nil {
		return nil, err
	}
	for deadline := time.Now().Add(20 * time.Second); operation == "load"; {
		_, err = stream.CreateKeyValue(
			&nats.KeyValueConfig{Bucket: bucket, Replicas: 3, History: 1, Storage: nats.FileStorage})
		if err == nil {
			break
		}
		if time.Now().After(deadline) {
			return nil, err
		}
		time.Sleep(200 * time.Millisecond)
	}
	subject := "$KV." + bucket + "."
	if operation == "put" || operation == "writes" || operation == "load" {
		return func(_ string, key string, timeout time.Duration) error {
			_, err := stream.Publish(subject+key, value, nats.AckWait(timeout))
			return err
		}, nil
	}
	values, err := stream.KeyValue(bucket)
	if err != nil {
		return nil, err
	}
	checked := func(found []byte, err error) error {
		if err == nil && !bytes.Equal(found, value) {
			return errors.New("the answer is not the value")
		}
		return err
	}
	return func(operation string, key string, _ time.Duration) error {
		if operation == "get" {
			found, err := stream.GetLastMsg("KV_"+bucket, subject+key)
			if err != nil {
				return err
			}
			return checked(found.Data, nil)
		}
		entry, err := values.Get(key)
		if err != nil {
			return err
		}
		return checked(entry.Value(), nil)
	}, nil
}

func main() { run(openNats) }
