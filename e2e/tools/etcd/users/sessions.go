// Clients that depend on leases: keepers, locks and elections.

package main

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
)

const (
	ttlSeconds      = 6
	leasesPerClient = 100
)

// keepLeases renews leases on one stream for each reachable member, and on one stream that may move between them.
func (w *world) keepLeases() func(*summary) {
	var granted sync.WaitGroup
	var ended sync.Map
	var keys []string
	for c, client := range append([]*clientv3.Client{w.safe}, w.reachable...) {
		for n := range leasesPerClient {
			key := fmt.Sprintf("/leases/%d/%d", c, n)
			keys = append(keys, key)
			granted.Go(func() {
				lease := retry(w, func(ctx context.Context) (*clientv3.LeaseGrantResponse, error) {
					return client.Grant(ctx, ttlSeconds)
				})
				responses := must(client.KeepAlive(w.alive, lease.ID))
				go func() {
					for range responses {
					}
					ended.Store(key, true)
				}()
				// If this fails, the key is missing at the end, and the lease counts as lost.
				_, _ = client.Put(w.alive, key, "", clientv3.WithLease(lease.ID))
			})
		}
	}
	granted.Wait()
	return func(result *summary) {
		stored := map[string]bool{}
		for _, kv := range w.list("/leases/").Kvs {
			stored[string(kv.Key)] = true
		}
		for _, key := range keys {
			if _, hasEnded := ended.Load(key); hasEnded || !stored[key] {
				result.LostLeases++
			}
		}
	}
}

func (w *world) session(client *clientv3.Client) *concurrency.Session {
	lease := retry(w, func(ctx context.Context) (*clientv3.LeaseGrantResponse, error) {
		return client.Grant(ctx, ttlSeconds)
	})
	options := []concurrency.SessionOption{concurrency.WithTTL(ttlSeconds), concurrency.WithContext(w.alive)}
	return must(concurrency.NewSession(client, append(options, concurrency.WithLease(lease.ID))...))
}

// holdLocks counts the times that a lock or an election is won while its holder is still at work. As with `etcdctl lock COMMAND`,
// the work does not stop when the session ends.
func (w *world) holdLocks() func(*summary) {
	var secondHolders, holders atomic.Int32
	for n, client := range w.reachable {
		name := fmt.Sprint("/locks/", n)
		for _, acquire := range []func(*concurrency.Session) error{
			func(s *concurrency.Session) error { return concurrency.NewMutex(s, name+"/job").Lock(w.running) },
			func(s *concurrency.Session) error {
				return concurrency.NewElection(s, name+"/leader").Campaign(w.running, "")
			},
		} {
			must(0, acquire(w.session(client)))
			w.work.Go(func() {
				for w.running.Err() == nil {
					if acquire(w.session(w.safe)) == nil {
						secondHolders.Add(1)
						return
					}
				}
			})
		}
		random := w.random()
		w.work.Go(func() {
			w.contend(client, func() {
				if holders.Add(1) > 1 {
					secondHolders.Add(1)
				}
				time.Sleep(time.Duration(random.IntN(200)) * time.Millisecond)
				holders.Add(-1)
			})
		})
	}
	return func(result *summary) { result.SecondHolders = int(secondHolders.Load()) }
}

// contend takes turns with other clients on a lock of the server's Lock service. It starts a new session after an error.
func (w *world) contend(client *clientv3.Client, work func()) {
	locks := v3lockpb.NewLockClient(client.ActiveConnection())
	for w.running.Err() == nil {
		session := w.session(w.safe)
		for {
			held, err := locks.Lock(w.running, &v3lockpb.LockRequest{Name: []byte("/turns"), Lease: int64(session.Lease())})
			if err != nil {
				break
			}
			work()
			if _, err := locks.Unlock(w.running, &v3lockpb.UnlockRequest{Key: held.Key}); err != nil {
				break
			}
		}
		// If the revocation fails, the lease expires.
		_ = session.Close()
		time.Sleep(100 * time.Millisecond)
	}
}
