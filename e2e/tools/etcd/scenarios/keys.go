// The scenarios that read and write keys.

package main

import (
	"fmt"
	"maps"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

func (a app) get(key string, options ...clientv3.OpOption) *clientv3.GetResponse {
	return retry(func() (*clientv3.GetResponse, error) { return a.Get(ctx, key, options...) })
}

func (a app) put(key, value string, options ...clientv3.OpOption) {
	retry(func() (*clientv3.PutResponse, error) { return a.Put(ctx, key, value, options...) })
}

func (a app) delete(key string) {
	retry(func() (*clientv3.DeleteResponse, error) { return a.Delete(ctx, key) })
}

func (a app) contents(prefix string) map[string]string {
	contents := map[string]string{}
	for _, kv := range a.get(prefix, clientv3.WithPrefix()).Kvs {
		contents[string(kv.Key)] = string(kv.Value)
	}
	return contents
}

// increment adds 1 to the counter and stores the result in the key receipt, unless that key exists.
func (a app) increment(receipt string) (result string) {
	apply := func(stm concurrency.STM) error {
		if result = stm.Get(receipt); result == "" {
			result = strconv.Itoa(must(strconv.Atoi(stm.Get(a.prefix+"counter"))) + 1)
			stm.Put(a.prefix+"counter", result)
			stm.Put(receipt, result)
		}
		return nil
	}
	retry(func() (*clientv3.TxnResponse, error) {
		return concurrency.NewSTM(a.Client, apply, concurrency.WithPrefetch(receipt, a.prefix+"counter"))
	})
	return result
}

func writers(a app) {
	a.put(a.prefix+"counter", "0")
	record, results := map[string]string{}, map[string]bool{}
	var mutex sync.Mutex
	var isSecondHalf atomic.Bool
	go func() {
		midpoint()
		isSecondHalf.Store(true)
	}()

	inParallel(concurrent, func(writer int) {
		for n, remaining := 0, 4; remaining > 0; n++ {
			if isSecondHalf.Load() {
				remaining--
			}
			receipt := fmt.Sprintf("%s%d/%d", a.prefix, writer, n)
			result := a.increment(receipt)

			mutex.Lock()
			record[receipt], results[result] = result, true
			mutex.Unlock()
			time.Sleep(pause)
		}
	})

	check(len(results) == len(record), "%d increments had %d different results", len(record), len(results))
	record[a.prefix+"counter"] = strconv.Itoa(len(results))
	check(maps.Equal(a.contents(a.prefix), record), "the keys differ from the record of %d increments", len(results))
}

func values(a app) {
	record := map[string]string{}
	for _, size := range valueSizes {
		key := a.prefix + strconv.Itoa(size)
		record[key] = randomValue(size)
		a.put(key, record[key])
	}
	midpoint()

	for key, value := range record {
		kvs := a.get(key).Kvs
		check(len(kvs) == 1 && string(kvs[0].Value) == value, "%s differs from the written value", key)
	}
	check(maps.Equal(a.contents(a.prefix), record), "the list differs from the written values")
}

func pages(a app) {
	const keys, pageSize = 60, 7
	key := func(n int) string { return fmt.Sprintf("%s%03d", a.prefix, n) }
	record := make([]string, keys)
	inParallel(keys, func(n int) {
		record[n] = randomValue(100 * (n + 1))
		a.put(key(n), record[n])
	})

	end, limit := clientv3.WithRange(clientv3.GetPrefixRangeEnd(a.prefix)), clientv3.WithLimit(pageSize)
	page := a.get(a.prefix, end, limit)
	listed, revision := page.Kvs, clientv3.WithRev(page.Header.Revision)
	midpoint()

	a.delete(key(20))
	a.put(key(30), "changed")
	a.put(key(keys), "added")
	for page.More {
		page = a.get(string(listed[len(listed)-1].Key)+"\x00", end, limit, revision)
		check(int(page.Count) == keys-len(listed), "after %d keys, the count is %d", len(listed), page.Count)
		check(len(page.Kvs) == min(pageSize, keys-len(listed)), "a page has %d keys", len(page.Kvs))
		listed = append(listed, page.Kvs...)
	}

	check(len(listed) == keys, "the pages have %d of %d keys", len(listed), keys)
	for n, kv := range listed {
		check(string(kv.Key) == key(n) && string(kv.Value) == record[n], "entry %d, %s, differs", n, kv.Key)
	}
}
