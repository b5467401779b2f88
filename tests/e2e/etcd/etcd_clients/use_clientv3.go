// Uses the packages of etcd's Go client at the endpoints in its arguments. It panics on an unexpected result.
package main

import (
	"context"
	"fmt"
	"os"
	"strconv"
	"sync"

	"go.etcd.io/etcd/clientv3"
	"go.etcd.io/etcd/clientv3/concurrency"
	"go.etcd.io/etcd/clientv3/leasing"
	"go.etcd.io/etcd/clientv3/mirror"
	"go.etcd.io/etcd/clientv3/namespace"
	"go.etcd.io/etcd/clientv3/ordering"
	"go.etcd.io/etcd/clientv3/snapshot"
	"go.uber.org/zap"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

var ctx = context.Background()

func must[T any](value T, err error) T {
	expect(err, nil)
	return value
}

func expect(actual, expected any) {
	if actual != expected {
		panic(fmt.Sprintf("got %v, expected %v", actual, expected))
	}
}

func valueOf(kv clientv3.KV, key string) string {
	return string(must(kv.Get(ctx, key)).Kvs[0].Value)
}

// transfer moves 60 units from one account to another, one at a time, by concurrent writers.
func transfer(client *clientv3.Client, isolation concurrency.Isolation, writers int) {
	must(client.Put(ctx, "account/a", "60"))
	must(client.Put(ctx, "account/b", "0"))
	moveOne := func(stm concurrency.STM) error {
		a := must(strconv.Atoi(stm.Get("account/a")))
		b := must(strconv.Atoi(stm.Get("account/b")))
		stm.Put("account/a", strconv.Itoa(a-1))
		stm.Put("account/b", strconv.Itoa(b+1))
		return nil
	}

	var group sync.WaitGroup
	for writer := 0; writer < writers; writer++ {
		group.Add(1)
		go func() {
			defer group.Done()
			for moved := 0; moved < 60/writers; moved++ {
				must(concurrency.NewSTM(client, moveOne, concurrency.WithIsolation(isolation)))
			}
		}()
	}
	group.Wait()
	expect(valueOf(client, "account/a"), "0")
	expect(valueOf(client, "account/b"), "60")
}

func main() {
	client := must(clientv3.New(clientv3.Config{Endpoints: os.Args[1:]}))

	transfer(client, concurrency.SerializableSnapshot, 4)
	transfer(client, concurrency.Serializable, 4)
	transfer(client, concurrency.RepeatableReads, 4)
	transfer(client, concurrency.ReadCommitted, 1) // it detects no conflicts

	mutex := concurrency.NewMutex(must(concurrency.NewSession(client)), "lock")
	expect(mutex.Lock(ctx), nil)
	expect(mutex.Unlock(ctx), nil)

	expect(valueOf(namespace.NewKV(client.KV, "account/"), "b"), "60")
	expect(valueOf(ordering.NewKV(client.KV, nil), "account/b"), "60")

	syncer := mirror.NewSyncer(client, "account/", 0)
	pages, _ := syncer.SyncBase(ctx)
	expect(len((<-pages).Kvs), 2)
	must(client.Put(ctx, "account/c", "1"))
	expect(string((<-syncer.SyncUpdates(ctx)).Events[0].Kv.Key), "account/c")

	snapshots := snapshot.NewV3(zap.NewNop())
	expect(snapshots.Save(ctx, clientv3.Config{Endpoints: os.Args[1:2]}, "backup"), nil)
	_, err := snapshots.Status("backup")
	expect(err != nil, true)

	leased, _, err := leasing.NewKV(client, "leases/")
	expect(err, nil)
	_, err = leased.Delete(ctx, "account/", clientv3.WithPrefix())
	expect(status.Code(err), codes.Unimplemented)
}
