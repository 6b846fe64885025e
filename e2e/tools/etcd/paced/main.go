// Command paced is the client of `e2e bench --only disruption`. It uses etcd's own client library, because that library's
// balancing and retries determine what applications notice.
//
//	paced CLIENT_ENV
//
// It prints "ready", sends requests at a fixed rate until its standard input closes, and prints a summary as JSON.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const (
	interval       = 2 * time.Millisecond
	requestTimeout = 10 * time.Second
	runTimeout     = 15 * time.Minute
	keys           = 5003
)

type summary struct {
	Errors    map[string]int `json:"errors"`
	SlowestMs float64        `json:"slowest_ms"`
	// Keys whose version exceeds the number of puts that were sent.
	Duplicated int `json:"duplicated"`
	// Keys whose version is below the number of acknowledged puts.
	Lost int `json:"lost"`
}

type outcome struct {
	key   string
	isPut bool
	took  time.Duration
	err   error
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

// setting returns the current value of a line `export ETCDCTL_NAME=value`.
func setting(name string) string {
	for line := range strings.Lines(string(must(os.ReadFile(os.Args[1])))) {
		if value, ok := strings.CutPrefix(line, "export ETCDCTL_"+name+"="); ok {
			return strings.Trim(value, "'\"\n")
		}
	}
	return ""
}

func endpoints() []string {
	return strings.Split(setting("ENDPOINTS"), ",")
}

func connect() *clientv3.Client {
	config := clientv3.Config{Endpoints: endpoints(), DialTimeout: requestTimeout, Logger: zap.NewNop()}
	if ca := setting("CACERT"); ca != "" {
		files := transport.TLSInfo{TrustedCAFile: ca, CertFile: setting("CERT"), KeyFile: setting("KEY")}
		config.TLS = must(files.ClientConfig())
	}
	return must(clientv3.New(config))
}

func followEndpoints(client *clientv3.Client) {
	for range time.Tick(time.Second) {
		if current := endpoints(); !slices.Equal(current, client.Endpoints()) {
			client.SetEndpoints(current...)
		}
	}
}

func (o *outcome) send(client *clientv3.Client) {
	ctx, cancel := context.WithTimeout(context.Background(), requestTimeout)
	defer cancel()
	op := clientv3.OpGet(o.key)
	if o.isPut {
		op = clientv3.OpPut(o.key, strings.Repeat("v", 500))
	}
	start := time.Now()
	_, o.err = client.Do(ctx, op)
	o.took = time.Since(start)
}

func summarize(client *clientv3.Client, prefix string, outcomes []*outcome) summary {
	ctx, cancel := context.WithTimeout(context.Background(), 3*requestTimeout)
	defer cancel()
	versions := map[string]int64{}
	for _, kv := range must(client.Get(ctx, prefix, clientv3.WithPrefix(), clientv3.WithKeysOnly())).Kvs {
		versions[string(kv.Key)] = kv.Version
	}
	result := summary{Errors: map[string]int{}}
	sent, acknowledged := map[string]int64{}, map[string]int64{}
	for _, o := range outcomes {
		result.SlowestMs = max(result.SlowestMs, o.took.Seconds()*1000)
		if o.isPut {
			sent[o.key]++
		}
		if o.err != nil {
			result.Errors[o.err.Error()]++
		} else if o.isPut {
			acknowledged[o.key]++
		}
	}
	for key := range sent {
		if versions[key] > sent[key] {
			result.Duplicated++
		} else if versions[key] < acknowledged[key] {
			result.Lost++
		}
	}
	return result
}

func main() {
	if len(os.Args) != 2 {
		log.Fatal("usage: paced CLIENT_ENV")
	}
	client, prefix := connect(), fmt.Sprintf("/paced/%d/", os.Getpid())
	go followEndpoints(client)
	running, stop := context.WithTimeout(context.Background(), runTimeout)
	go func() {
		defer stop()
		must(io.Copy(io.Discard, os.Stdin))
	}()
	must(client.Get(running, prefix))
	fmt.Println("ready")

	var outcomes []*outcome
	var requests sync.WaitGroup
	for due := time.Now(); running.Err() == nil; due = due.Add(interval) {
		time.Sleep(time.Until(due))
		o := &outcome{key: fmt.Sprint(prefix, len(outcomes)%keys), isPut: len(outcomes)%4 != 0}
		outcomes = append(outcomes, o)
		requests.Go(func() { o.send(client) })
	}
	requests.Wait()
	fmt.Println(string(must(json.Marshal(summarize(client, prefix, outcomes)))))
}
