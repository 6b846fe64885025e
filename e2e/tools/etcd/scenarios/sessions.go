// The scenarios of leases, and of the locks and elections that use them.

package main

import (
	"errors"
	"strconv"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

// putLeased writes a key with a new lease. It starts again if the lease expires before the write.
func (a app) putLeased(key string, ttl int64) clientv3.LeaseID {
	for {
		lease := retry(func() (*clientv3.LeaseGrantResponse, error) { return a.Grant(ctx, ttl) }).ID
		response, err := attempt(func() (*clientv3.PutResponse, error) {
			return a.Put(ctx, key, "leased", clientv3.WithLease(lease))
		})
		if !errors.Is(err, rpctypes.ErrLeaseNotFound) {
			must(response, err)
			return lease
		}
	}
}

func (a app) timeToLive(lease clientv3.LeaseID) *clientv3.LeaseTimeToLiveResponse {
	return retry(func() (*clientv3.LeaseTimeToLiveResponse, error) {
		return a.TimeToLive(ctx, lease, clientv3.WithAttachedKeys())
	})
}

func (a app) revoke(lease clientv3.LeaseID) {
	_, err := attempt(func() (*clientv3.LeaseRevokeResponse, error) { return a.Revoke(ctx, lease) })
	check(err == nil || errors.Is(err, rpctypes.ErrLeaseNotFound), "cannot revoke the lease: %v", err)
}

func leases(a app) {
	const shortTTL = 2
	kept, abandoned, start := a.prefix+"kept", a.prefix+"abandoned", time.Now()
	lease := a.putLeased(kept, longTTL)
	a.putLeased(abandoned, shortTTL)
	midpoint()

	waitUntil("the abandoned lease expires", func() bool { return a.get(abandoned).Count == 0 })
	check(time.Since(start) >= shortTTL*time.Second, "the lease expired after %v", time.Since(start))

	waitUntil("the TTL decreases", func() bool { return a.timeToLive(lease).TTL <= longTTL-3 })
	start = time.Now()
	renewal := receive("a renewal", must(a.KeepAlive(ctx, lease)))
	check(renewal.TTL == longTTL, "the renewal has the TTL %d", renewal.TTL)
	state := a.timeToLive(lease)
	check(float64(state.TTL) >= longTTL-1-time.Since(start).Seconds(), "the TTL is %d after a renewal", state.TTL)
	check(len(state.Keys) == 1 && string(state.Keys[0]) == kept, "the lease has the keys %q", state.Keys)

	a.revoke(lease)
	check(a.get(kept).Count == 0, "the key has outlived its lease")
}

func (a app) session() *concurrency.Session {
	return retry(func() (*concurrency.Session, error) {
		return concurrency.NewSession(a.Client, concurrency.WithTTL(longTTL))
	})
}

func locks(a app) {
	name, counter := a.prefix+"lock", a.prefix+"counter"
	a.put(counter, "0")
	first := concurrency.NewMutex(a.session(), name)
	retryAction(func() error { return first.Lock(ctx) })
	second := concurrency.NewMutex(a.session(), name)
	_, err := attempt(func() (any, error) { return nil, second.TryLock(ctx) })
	check(errors.Is(err, concurrency.ErrLocked), "a second TryLock returned %v", err)

	var holders atomic.Int32
	holders.Store(1)
	go func() {
		waitUntil("all contenders wait", func() bool { return a.get(name, clientv3.WithPrefix()).Count > contenders })
		midpoint()
		holders.Add(-1)
		retryAction(func() error { return first.Unlock(ctx) })
	}()

	inParallel(contenders, func(int) {
		mutex := concurrency.NewMutex(a.session(), name)
		retryAction(func() error { return mutex.Lock(ctx) })
		check(holders.Add(1) == 1, "the lock has two holders")
		a.put(counter, strconv.Itoa(must(strconv.Atoi(a.contents(counter)[counter]))+1))
		holders.Add(-1)
		retryAction(func() error { return mutex.Unlock(ctx) })
	})
	total := a.contents(counter)[counter]
	check(total == strconv.Itoa(contenders), "%d holders have counted to %s", contenders, total)
}

func elections(a app) {
	name, firstSession := a.prefix+"election", a.session()
	first, second := concurrency.NewElection(firstSession, name), concurrency.NewElection(a.session(), name)
	leaders := concurrency.NewElection(a.session(), name).Observe(ctx)
	expectLeader := func(expected string) {
		leader := string(receive("the leader "+expected, leaders).Kvs[0].Value)
		check(leader == expected, "the observer sees the leader %s instead of %s", leader, expected)
	}

	retryAction(func() error { return first.Campaign(ctx, "first") })
	expectLeader("first")
	elected := make(chan bool, 1)
	go func() {
		retryAction(func() error { return second.Campaign(ctx, "second") })
		elected <- true
	}()
	waitUntil("both campaign", func() bool { return a.get(name, clientv3.WithPrefix()).Count == 2 })
	midpoint()

	leader := retry(func() (*clientv3.GetResponse, error) { return second.Leader(ctx) })
	check(string(leader.Kvs[0].Value) == "first" && len(elected) == 0, "the first candidate has lost its lead")
	a.revoke(firstSession.Lease())
	receive("the second campaign", elected)
	expectLeader("second")
}
