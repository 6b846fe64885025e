// Command users runs the clients of `e2e bad-days`. They use etcd's own client library, because its balancing, retries and
// sessions determine what applications notice.
//
//	users -endpoints A,B,C -reachable B,C -from ADDRESS [-seed N] [-long-entries]
//
// It prints "ready" once all clients run. A line on its standard input starts or ends the bad time, and the end of the input ends
// the clients. It then prints a summary as JSON.
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"math/rand/v2"
	"net"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
)

const (
	runTimeout = 5 * time.Minute
	// The limit for one attempt of a call that is retried.
	attemptTimeout = 3 * time.Second
)

type summary struct {
	LostLeases     int `json:"lost_leases"`
	SecondHolders  int `json:"second_holders"`
	ReturnedWrites int `json:"returned_writes"`
	// Events that a watcher has missed, or has received twice.
	WrongEvents int `json:"wrong_events"`
	// By gRPC code.
	FailedCalls    map[string]int `json:"failed_calls"`
	LongestPauseMs float64        `json:"longest_pause_ms"`
	// Of the calls that start during the bad time, once the cluster has had time to react.
	SettledP99Ms       float64 `json:"settled_p99_ms"`
	SettledFailedCalls int     `json:"settled_failed_calls"`
}

// world is what all clients share.
type world struct {
	// Ends the program.
	alive context.Context
	// Ends the clients' work. Their sessions last until the results are collected.
	running context.Context
	// One client for each endpoint, and one for each that stays reachable.
	pinned, reachable []*clientv3.Client
	// Clients that balance over all endpoints, and over the reachable ones.
	balanced, safe *clientv3.Client
	seed           uint64
	generators     atomic.Uint64
	work           sync.WaitGroup
	// When the bad time has started, or nil outside of it.
	badSince atomic.Pointer[time.Time]
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func connect(endpoints ...string) *clientv3.Client {
	return must(clientv3.New(clientv3.Config{Endpoints: endpoints, DialTimeout: time.Minute, Logger: zap.NewNop()}))
}

func connectFrom(address string, endpoints []string) *clientv3.Client {
	dialer := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(address)}}
	dial := func(ctx context.Context, to string) (net.Conn, error) { return dialer.DialContext(ctx, "tcp", to) }
	return must(clientv3.New(clientv3.Config{
		Endpoints: endpoints, DialTimeout: time.Minute, Logger: zap.NewNop(),
		DialOptions: []grpc.DialOption{grpc.WithContextDialer(dial)},
	}))
}

func connectEach(endpoints []string) (clients []*clientv3.Client) {
	for _, endpoint := range endpoints {
		clients = append(clients, connect(endpoint))
	}
	return clients
}

// random returns the next generator of the seed.
func (w *world) random() *rand.Rand {
	return rand.New(rand.NewPCG(w.seed, w.generators.Add(1)))
}

// retry repeats a call until it succeeds. Its patience grows, or abandoned calls would keep a slow cluster overloaded.
func retry[T any](w *world, call func(context.Context) (T, error)) T {
	for attempt := 0; ; attempt++ {
		ctx, cancel := context.WithTimeout(w.alive, attemptTimeout*time.Duration(1+attempt/3))
		result, err := call(ctx)
		cancel()
		if err == nil {
			return result
		}
		if w.alive.Err() != nil {
			log.Fatal("the cluster has not recovered: ", err)
		}
		time.Sleep(50 * time.Millisecond)
	}
}

func (w *world) list(prefix string) *clientv3.GetResponse {
	return retry(w, func(ctx context.Context) (*clientv3.GetResponse, error) {
		return w.safe.Get(ctx, prefix, clientv3.WithPrefix())
	})
}

// pace calls start at a fixed rate, however long its calls take.
func (w *world) pace(interval time.Duration, start func(n int)) {
	w.work.Go(func() {
		for n, due := 0, time.Now(); w.running.Err() == nil; n, due = n+1, due.Add(interval) {
			time.Sleep(time.Until(due))
			start(n)
		}
	})
}

func main() {
	endpoints := flag.String("endpoints", "", "the client URLs of all members")
	reachable := flag.String("reachable", "", "those of the members that keep running and reaching a quorum")
	from := flag.String("from", "", "the address of the client that balances over all members")
	seed := flag.Uint64("seed", 1, "determines deadlines and the times for which locks are held")
	longEntries := flag.Bool("long-entries", false, "send expensive transactions during the bad time")
	flag.Parse()

	alive, exit := context.WithTimeout(context.Background(), runTimeout)
	defer exit()
	running, stop := context.WithCancel(alive)
	all, safe := strings.Split(*endpoints, ","), strings.Split(*reachable, ",")
	w := &world{
		alive: alive, running: running, seed: *seed,
		pinned: connectEach(all), reachable: connectEach(safe), balanced: connectFrom(*from, all), safe: connect(safe...),
	}
	if *longEntries {
		w.sendLongEntries()
	}
	// Each starts its clients, and returns a function that counts what they have noticed.
	collectors := []func(*summary){w.keepLeases(), w.holdLocks(), w.watch(), w.writeImpatiently(), w.callSteadily()}
	fmt.Println("ready")

	for input := bufio.NewScanner(os.Stdin); input.Scan(); {
		if !w.badSince.CompareAndSwap(nil, new(time.Now())) {
			w.badSince.Store(nil)
		}
	}
	stop()
	w.work.Wait()
	var result summary
	for _, collect := range collectors {
		collect(&result)
	}
	fmt.Println(string(must(json.Marshal(result))))
}
