// etcd's gRPC API, without its client library: the few fields of Put and Range are written by hand.

package main

import (
	"bytes"
	"context"
	"errors"
	"time"

	"google.golang.org/grpc"
)

// A codec that passes messages through as bytes.
type rawCodec struct{}

func (rawCodec) Marshal(message interface{}) ([]byte, error) { return *message.(*[]byte), nil }

func (rawCodec) Unmarshal(data []byte, message interface{}) error {
	*message.(*[]byte) = append([]byte(nil), data...)
	return nil
}

func (rawCodec) Name() string { return "proto" }

// Encodes a protobuf field of at most 16,383 bytes.
func field(number byte, data []byte) []byte {
	head := []byte{number<<3 | 2}
	if len(data) >= 128 {
		head = append(head, byte(len(data))|0x80, byte(len(data)>>7))
	} else {
		head = append(head, byte(len(data)))
	}
	return append(head, data...)
}

func openEtcd(endpoint string, _ []string, _ string) (connection, error) {
	conn, err := grpc.Dial(endpoint, grpc.WithInsecure(), grpc.WithDefaultCallOptions(grpc.ForceCodec(rawCodec{})))
	if err != nil {
		return nil, err
	}
	return func(operation string, key string, timeout time.Duration) error {
		ctx, cancel := context.WithTimeout(context.Background(), timeout)
		defer cancel()
		// PutRequest and RangeRequest: key is 1; value is 2; serializable is 7.
		request, answer := field(1, []byte(key)), []byte(nil)
		switch operation {
		case "put", "load":
			request = append(request, field(2, value)...)
			return conn.Invoke(ctx, "/etcdserverpb.KV/Put", &request, &answer)
		case "stale":
			request = append(request, 7<<3, 1)
		}
		if err := conn.Invoke(ctx, "/etcdserverpb.KV/Range", &request, &answer); err != nil {
			return err
		}
		if !bytes.Contains(answer, value) {
			return errors.New("the answer does not hold the value of " + key)
		}
		return nil
	}, nil
}

func main() { run(openEtcd) }
