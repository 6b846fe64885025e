// Clients that read, write and watch keys.

package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/status"
)

const (
	steadyKey     = "/steady"
	steadyTimeout = 2 * time.Second
	// The pause before an impatient client writes its next value. A write that is merely on its way arrives within it.
	retryPause = time.Second
	// The cluster has this long to react to a sick member.
	reactionTime = 10 * time.Second
)

// callSteadily sends 50 puts and 50 linearizable reads a second to all members.
func (w *world) callSteadily() func(*summary) {
	var mutex sync.Mutex
	failed := map[string]int{}
	var settled []time.Duration
	settledFailed := 0
	lastWrite, longestPause := time.Now(), time.Duration(0)
	w.pace(10*time.Millisecond, func(n int) {
		op := clientv3.OpGet(steadyKey)
		// In runs of three, so that each member gets both kinds.
		if n/3%2 == 0 {
			op = clientv3.OpPut(steadyKey, "")
		}
		w.work.Go(func() {
			ctx, cancel := context.WithTimeout(w.alive, steadyTimeout)
			defer cancel()
			began, badSince := time.Now(), w.badSince.Load()
			_, err := w.balanced.Do(ctx, op)
			mutex.Lock()
			defer mutex.Unlock()
			if badSince != nil && began.Sub(*badSince) >= reactionTime {
				settled = append(settled, time.Since(began))
				if err != nil {
					settledFailed++
				}
			}
			if err != nil {
				failed[codeOf(err)]++
			} else if op.IsPut() {
				lastWrite, longestPause = time.Now(), max(longestPause, time.Since(lastWrite))
			}
		})
	})
	var stoppedAt atomic.Pointer[time.Time]
	context.AfterFunc(w.running, func() { stoppedAt.Store(new(time.Now())) })
	return func(result *summary) {
		result.FailedCalls, result.SettledFailedCalls = failed, settledFailed
		if slices.Sort(settled); len(settled) > 0 {
			result.SettledP99Ms = settled[len(settled)*99/100].Seconds() * 1000
		}
		result.LongestPauseMs = max(longestPause, stoppedAt.Load().Sub(lastWrite)).Seconds() * 1000
	}
}

func codeOf(err error) string {
	if known, ok := errors.AsType[rpctypes.EtcdError](err); ok {
		return known.Code().String()
	}
	if errors.Is(err, context.DeadlineExceeded) {
		return status.FromContextError(err).Code().String()
	}
	return status.Code(err).String()
}

// watch follows the steady client's key through each member, and checks that its versions count up to the last one.
func (w *world) watch() func(*summary) {
	var wrong atomic.Int64
	versions := make([]atomic.Int64, len(w.pinned))
	for n, client := range w.pinned {
		go func() {
			for response := range client.Watch(w.alive, steadyKey, clientv3.WithRev(1)) {
				for _, event := range response.Events {
					if versions[n].Swap(event.Kv.Version) != event.Kv.Version-1 {
						wrong.Add(1)
					}
				}
			}
		}()
	}
	return func(result *summary) {
		last := w.list(steadyKey).Kvs[0].Version
		deadline := time.Now().Add(time.Minute)
		for n := range versions {
			for versions[n].Load() < last && time.Now().Before(deadline) {
				time.Sleep(50 * time.Millisecond)
			}
			wrong.Add(max(last-versions[n].Load(), 0))
		}
		result.WrongEvents = int(wrong.Load())
	}
}

// writeImpatiently sends ten puts a second to each member, and gives up early. After a failure it stores a newer value through the
// other members, which the first value must not replace.
func (w *world) writeImpatiently() func(*summary) {
	var replaced sync.Map
	for c, client := range w.pinned {
		random := w.random()
		w.pace(100*time.Millisecond, func(n int) {
			key := fmt.Sprintf("/impatient/%d/%d", c, n)
			patience := time.Duration(200+random.IntN(800)) * time.Millisecond
			w.work.Go(func() {
				if putWithin(client, key, patience, n%2 == 0) == nil {
					return
				}
				time.Sleep(retryPause)
				for attempt := 0; w.running.Err() == nil; attempt++ {
					ctx, cancel := context.WithTimeout(w.running, time.Second)
					_, err := w.pinned[(c+1+attempt%2)%len(w.pinned)].Put(ctx, key, "new")
					cancel()
					if err == nil {
						replaced.Store(key, true)
						return
					}
					time.Sleep(retryPause)
				}
			})
		})
	}
	return func(result *summary) {
		for _, kv := range w.list("/impatient/").Kvs {
			if _, isReplaced := replaced.Load(string(kv.Key)); isReplaced && string(kv.Value) == "old" {
				result.ReturnedWrites++
			}
		}
	}
}

// putWithin gives up by a deadline, which the server knows in advance, or by cancelling the call.
func putWithin(client *clientv3.Client, key string, patience time.Duration, hasDeadline bool) error {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	if hasDeadline {
		ctx, cancel = context.WithTimeout(ctx, patience)
		defer cancel()
	} else {
		defer time.AfterFunc(patience, cancel).Stop()
	}
	_, err := client.Put(ctx, key, "old")
	return err
}

// sendLongEntries stores 51,200 keys. During the bad time, two clients send transactions that compare all their values 16 times.
func (w *world) sendLongEntries() {
	for batch := range 400 {
		var puts []clientv3.Op
		for n := range 128 {
			puts = append(puts, clientv3.OpPut(fmt.Sprintf("/items/%03d/%03d", batch, n), "v"))
		}
		must(w.safe.Txn(w.alive).Then(puts...).Commit())
	}
	var compares []clientv3.Cmp
	for range 16 {
		compares = append(compares, clientv3.Compare(clientv3.Value("/items/"), "=", "v").WithPrefix())
	}
	for range 2 {
		w.work.Go(func() {
			for w.running.Err() == nil {
				if w.badSince.Load() != nil {
					// Such a transaction may fail.
					_, _ = w.safe.Txn(w.running).If(compares...).Then(clientv3.OpPut("/compared", "")).Commit()
				}
				time.Sleep(10 * time.Millisecond)
			}
		})
	}
}
