// The scenario of watches.

package main

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	clientv3 "go.etcd.io/etcd/client/v3"
)

type write struct {
	revision   int64
	key, value string
}

// create writes a key exactly once, also if the call is retried.
func (a app) create(key, value string) write {
	response := retry(func() (*clientv3.TxnResponse, error) {
		isAbsent := clientv3.Compare(clientv3.CreateRevision(key), "=", 0)
		return a.Txn(ctx).If(isAbsent).Then(clientv3.OpPut(key, value)).Else(clientv3.OpGet(key)).Commit()
	})
	if response.Succeeded {
		return write{response.Header.Revision, key, value}
	}
	return write{response.Responses[0].GetResponseRange().Kvs[0].ModRevision, key, value}
}

// createBatch concurrently creates small values, and one of each of largeSizes. It returns the writes in order.
func (a app) createBatch(name string, largeSizes ...int) []write {
	sizes := append(slices.Repeat([]int{100}, 20), largeSizes...)
	writes := make([]write, len(sizes))
	inParallel(concurrent, func(writer int) {
		for n := writer; n < len(sizes); n += concurrent {
			writes[n] = a.create(fmt.Sprintf("%s%s/%d", a.prefix, name, n), randomValue(sizes[n]))
		}
	})
	slices.SortFunc(writes, func(a, b write) int { return cmp.Compare(a.revision, b.revision) })
	return writes
}

func expectWrites(responses clientv3.WatchChan, record []write) {
	var received []write
	for len(received) < len(record) {
		response := receive(fmt.Sprintf("the watch has %d of %d events", len(received), len(record)), responses)
		check(response.Err() == nil, "the watch failed: %v", response.Err())
		for _, event := range response.Events {
			received = append(received, write{event.Kv.ModRevision, string(event.Kv.Key), string(event.Kv.Value)})
		}
	}
	check(slices.Equal(received, record), "%d events differ from the %d writes", len(received), len(record))
}

func watch(a app) {
	// One of these watches is at the member that is killed. The library resumes it by itself.
	start := a.get(a.prefix).Header.Revision + 1
	watching, stop := context.WithCancel(ctx)
	var watches []clientv3.WatchChan
	for _, endpoint := range a.Endpoints() {
		client := must(connect([]string{endpoint}, "", ""))
		watches = append(watches, client.Watch(watching, a.prefix, clientv3.WithPrefix(), clientv3.WithRev(start)))
	}
	expectEverywhere := func(record []write) {
		inParallel(len(watches), func(n int) { expectWrites(watches[n], record) })
	}

	expectEverywhere(a.createBatch("first", valueSizes...))
	midpoint()
	second := a.createBatch("second")
	expectEverywhere(second)
	stop()

	missed := a.createBatch("missed", 64<<10)
	resumed := a.Watch(ctx, a.prefix, clientv3.WithPrefix(), clientv3.WithRev(second[len(second)-1].revision+1))
	expectWrites(resumed, append(missed, a.createBatch("last")...))

	a.delete(missed[0].key)
	event := receive("the deletion", resumed).Events[0]
	check(event.Type == clientv3.EventTypeDelete && string(event.Kv.Key) == missed[0].key, "not a deletion: %v", event)
}
