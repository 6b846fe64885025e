// Replaces the embedded etcd of k8s.io/apiserver's tests. build.sh adds this file to a copy of their package testserver.
package testserver

import (
	"context"
	"fmt"
	"net"
	"os"
	"os/exec"
	"syscall"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/kubernetes"
	"go.etcd.io/etcd/server/v3/embed"
	"go.uber.org/zap"
	storagetesting "k8s.io/apiserver/pkg/storage/testing"
)

// RunEtcd runs the program in the variable SERVER until the test ends, and returns a client for it.
func RunEtcd(t T, changes ...func(*embed.Config)) *kubernetes.Client {
	t.Helper()
	// Another test must not choose the same ports before this server listens.
	autoPortLock.Lock()
	defer autoPortLock.Unlock()
	config := newTestConfig(t)
	for _, change := range changes {
		change(config)
	}

	// The last two flags are the only settings that these tests change.
	clientURL, peerURL := config.ListenClientUrls[0].String(), config.ListenPeerUrls[0].String()
	server := exec.Command(os.Getenv("SERVER"), "--data-dir="+config.Dir, "--unsafe-no-fsync", "--log-level=error",
		"--listen-client-urls="+clientURL, "--advertise-client-urls="+clientURL, "--listen-peer-urls="+peerURL,
		"--initial-advertise-peer-urls="+peerURL, "--initial-cluster="+config.InitialCluster,
		fmt.Sprint("--quota-backend-bytes=", config.QuotaBackendBytes),
		fmt.Sprint("--watch-progress-notify-interval=", config.WatchProgressNotifyInterval))
	server.Stderr = os.Stderr
	// After a panic or a timeout of the tests, no cleanup runs.
	server.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	if err := server.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		_ = server.Process.Kill()
		if _ = server.Wait(); server.ProcessState.Sys().(syscall.WaitStatus).Signal() != syscall.SIGKILL {
			t.Errorf("the server has ended by itself: %v", server.ProcessState)
		}
	})
	waitUntilListening(config.ListenClientUrls[0].Host)

	client, err := kubernetes.New(clientv3.Config{Endpoints: []string{clientURL}, Logger: zap.NewNop()})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = client.Close() })
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	if _, err := client.KV.Get(ctx, "ready"); err != nil {
		t.Fatal("the server does not respond: ", err)
	}

	// Tests count their requests through these wrappers.
	lists := storagetesting.NewKubernetesRecorder(client.Kubernetes)
	client.KV, client.Kubernetes = storagetesting.NewKVRecorder(client.KV, lists), lists
	return client
}

// After a refused connection, the client would pause for a second.
func waitUntilListening(address string) {
	for range 1000 {
		if connection, err := net.Dial("tcp", address); err == nil {
			_ = connection.Close()
			return
		}
		time.Sleep(5 * time.Millisecond)
	}
}
