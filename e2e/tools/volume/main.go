// Models a cloud volume: serves DIR/device from memory over FUSE, with limited operations and bytes.
// A loop device on that file carries a real file system.
//
// All requests wait in one queue. The limits apply after the first line of standard input, so that a benchmark can prepare
// its data quickly. The program ends with its input.
package main

import (
	"bufio"
	"context"
	"flag"
	"fmt"
	"io"
	"log"
	"os"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/hanwen/go-fuse/v2/fs"
	"github.com/hanwen/go-fuse/v2/fuse"
)

const (
	// Azure and AWS count a larger request as several operations.
	operationBytes = 256 << 10
	// Volumes enforce their limits per interval, so an idle one serves a few requests at once.
	savedTime = 50 * time.Millisecond
)

var (
	gib        = flag.Int("gib", 4, "size of the device")
	iops       = flag.Int("iops", 120, "operations per second")
	throughput = flag.Int("mbps", 25, "megabytes per second")
	latency    = flag.Duration("latency", time.Millisecond, "added to every request")
)

type device struct {
	fs.Inode
	content   []byte
	isLimited atomic.Bool
	queue     sync.Mutex
	// When the requests in the queue will have been served.
	free time.Time
}

func (d *device) serve(bytes int) {
	if !d.isLimited.Load() {
		return
	}
	operations := (bytes + operationBytes - 1) / operationBytes
	cost := max(time.Duration(operations)*time.Second/time.Duration(*iops),
		time.Duration(bytes)*time.Microsecond/time.Duration(*throughput))
	d.queue.Lock()
	if earliest := time.Now().Add(-savedTime); d.free.Before(earliest) {
		d.free = earliest
	}
	d.free = d.free.Add(cost)
	queued := max(time.Until(d.free), 0)
	d.queue.Unlock()
	time.Sleep(queued + *latency)
}

func (d *device) Getattr(_ context.Context, _ fs.FileHandle, out *fuse.AttrOut) syscall.Errno {
	out.Mode, out.Size = 0o600, uint64(len(d.content))
	return fs.OK
}

func (d *device) Open(context.Context, uint32) (fs.FileHandle, uint32, syscall.Errno) {
	return nil, 0, fs.OK
}

func (d *device) Read(_ context.Context, _ fs.FileHandle, to []byte, offset int64) (fuse.ReadResult, syscall.Errno) {
	d.serve(len(to))
	return fuse.ReadResultData(to[:copy(to, d.content[offset:])]), fs.OK
}

func (d *device) Write(_ context.Context, _ fs.FileHandle, data []byte, offset int64) (uint32, syscall.Errno) {
	d.serve(len(data))
	return uint32(copy(d.content[offset:], data)), fs.OK
}

func (d *device) Fsync(context.Context, fs.FileHandle, uint32) syscall.Errno {
	return fs.OK
}

func main() {
	flag.Parse()
	content, err := syscall.Mmap(-1, 0, *gib<<30, syscall.PROT_READ|syscall.PROT_WRITE,
		syscall.MAP_PRIVATE|syscall.MAP_ANON|syscall.MAP_NORESERVE)
	if err != nil {
		log.Fatal(err)
	}
	root, volume, forever := &fs.Inode{}, &device{content: content}, 24*time.Hour
	_, err = fs.Mount(flag.Arg(0), root, &fs.Options{
		AttrTimeout:  &forever,
		EntryTimeout: &forever,
		OnAdd: func(ctx context.Context) {
			root.AddChild("device", root.NewPersistentInode(ctx, volume, fs.StableAttr{Mode: syscall.S_IFREG}), false)
		},
		// Without asynchronous direct I/O, the loop device would send one request at a time.
		MountOptions: fuse.MountOptions{
			DirectMountStrict: true, MaxBackground: 128, MaxWrite: 1 << 20, ExtraCapabilities: fuse.CAP_ASYNC_DIO,
			DisableXAttrs: true, DisableSplice: true,
		},
	})
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("mounted")
	input := bufio.NewReader(os.Stdin)
	input.ReadString('\n')
	volume.isLimited.Store(true)
	io.Copy(io.Discard, input)
}
