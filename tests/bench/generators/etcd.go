// etcd's gRPC API, without its client library: the few fields that are needed are encoded here.
//
// It has three more operations, each for a single client: `list` reads the 1,111 keys with the prefix key1; `lock` takes
// and releases a lock of the Lock service; `watch` writes a key and receives the event of 50 watches on one stream.

package main

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"flag"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
)

const listedKeys = 1111
const watches = 50

var cacert = flag.String("cacert", "", "use TLS, and trust the CA in this file")
var token = flag.String("token", "", "authenticate with this token")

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

// The fields of a response that follow its header, which is the first and is shorter than 128 bytes.
func afterHeader(response []byte) []byte { return response[2+response[1]:] }

func authenticated() context.Context {
	if *token == "" {
		return context.Background()
	}
	return metadata.AppendToOutgoingContext(context.Background(), "token", *token)
}

type client struct{ *grpc.ClientConn }

func (c client) call(method string, request []byte, timeout time.Duration) (response []byte, err error) {
	ctx, cancel := context.WithTimeout(authenticated(), timeout)
	defer cancel()
	err = c.Invoke(ctx, method, &request, &response)
	return
}

func (c client) keyOperation(operation string, key string, timeout time.Duration) error {
	// PutRequest and RangeRequest: key is 1; value and range_end are 2; serializable is 7.
	request, values := field(1, []byte(key)), 1
	switch operation {
	case "put", "load":
		_, err := c.call("/etcdserverpb.KV/Put", append(request, field(2, value)...), timeout)
		return err
	case "stale":
		request = append(request, 7<<3, 1)
	case "list":
		request, values = append(field(1, []byte("key1")), field(2, []byte("key2"))...), listedKeys
	}
	response, err := c.call("/etcdserverpb.KV/Range", request, timeout)
	if err == nil && bytes.Count(response, value) != values {
		return errors.New("the response lacks a value")
	}
	return err
}

func (c client) openLock() (connection, error) {
	granted, err := c.call("/etcdserverpb.Lease/LeaseGrant", binary.AppendUvarint([]byte{1 << 3}, 3600), requestTimeout)
	if err != nil {
		return nil, err
	}
	lease, _ := binary.Uvarint(afterHeader(granted)[1:])
	request := binary.AppendUvarint(append(field(1, []byte("key-lock")), 2<<3), lease)
	return func(_ string, _ string, timeout time.Duration) error {
		locked, err := c.call("/v3lockpb.Lock/Lock", request, timeout)
		if err == nil {
			_, err = c.call("/v3lockpb.Lock/Unlock", field(1, afterHeader(locked)[2:]), timeout)
		}
		return err
	}, nil
}

func (c client) openWatches() (connection, error) {
	const key = "key-watched"
	both := &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}
	stream, err := c.NewStream(authenticated(), both, "/etcdserverpb.Watch/Watch")
	create, response := field(1, field(1, []byte(key))), []byte(nil)
	for i := 0; i < watches && err == nil; i++ {
		if err = stream.SendMsg(&create); err == nil {
			err = stream.RecvMsg(&response)
		}
	}
	return func(_ string, _ string, timeout time.Duration) error {
		err := c.keyOperation("put", key, timeout)
		for events := 0; events < watches && err == nil; events += bytes.Count(response, value) {
			err = stream.RecvMsg(&response)
		}
		return err
	}, err
}

func openEtcd(endpoint string, _ []string, operation string) (connection, error) {
	security := grpc.WithInsecure()
	if *cacert != "" {
		trusted, err := credentials.NewClientTLSFromFile(*cacert, "")
		if err != nil {
			return nil, err
		}
		security = grpc.WithTransportCredentials(trusted)
	}
	conn, err := grpc.Dial(endpoint, security, grpc.WithDefaultCallOptions(grpc.ForceCodec(rawCodec{})))
	if err != nil {
		return nil, err
	}
	switch operation {
	case "lock":
		return client{conn}.openLock()
	case "watch":
		return client{conn}.openWatches()
	}
	return client{conn}.keyOperation, nil
}

func main() { run(openEtcd) }
