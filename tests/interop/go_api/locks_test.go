package client

import (
	"bufio"
	"fmt"
	"os"
	"reflect"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/consul/api"
)

var replies = bufio.NewReader(os.Stdin)

// request has test_go_api.py act on the cluster, and returns the words of its reply.
func request(action string) []string {
	fmt.Println("REQUEST", action)
	return strings.Fields(must(replies.ReadString('\n')))
}

// A primitive is a lock, or one slot of a semaphore.
type primitive struct {
	acquire func(stop <-chan struct{}) (lost <-chan struct{}, err error)
	release func() error
}

// Without retries, the library reports a lock as lost at the first error.
const throughElection = 20

// The shortest TTL. It exceeds the nodes' read-timeout, after which an isolated node notifies its holders.
const sessionTTL = "10s"

func lock(address, key string, retries int) primitive {
	lock := must(connect(address, token).LockOpts(&api.LockOptions{
		Key: key, SessionTTL: sessionTTL, LockDelay: time.Millisecond, MonitorRetries: retries, MonitorRetryTime: 200 * time.Millisecond,
	}))
	return primitive{lock.Lock, lock.Unlock}
}

func slot(address, prefix string, retries int) primitive {
	semaphore := must(connect(address, token).SemaphoreOpts(&api.SemaphoreOptions{
		Prefix: prefix, Limit: 2, SessionTTL: sessionTTL, MonitorRetries: retries, MonitorRetryTime: 200 * time.Millisecond,
	}))
	return primitive{semaphore.Acquire, semaphore.Release}
}

// A contest is a holder and a contender that waits for it.
type contest struct {
	holder, contender primitive
	lost              <-chan struct{}
	// Receives, when the contender acquires, whether the holder had been notified before.
	acquired chan bool
}

// contend starts a contest for a lock, and one for the second slot of a semaphore.
func contend(t *testing.T, prefix, holderAt, contenderAt string, retries int) []contest {
	first := slot(contenderAt, prefix+"/semaphore", throughElection)
	firstLost := must(first.acquire(nil))
	t.Cleanup(func() {
		equal(t, false, isClosed(firstLost))
		ok(first.release())
	})
	contests := []contest{
		{holder: lock(holderAt, prefix+"/lock", retries), contender: lock(contenderAt, prefix+"/lock", throughElection)},
		{holder: slot(holderAt, prefix+"/semaphore", retries), contender: slot(contenderAt, prefix+"/semaphore", throughElection)},
	}
	for number := range contests {
		c := &contests[number]
		c.lost, c.acquired = must(c.holder.acquire(nil)), make(chan bool, 1)
		go func() {
			for {
				if _, err := c.contender.acquire(nil); err == nil {
					c.acquired <- isClosed(c.lost)
					return
				}
				time.Sleep(100 * time.Millisecond)
			}
		}()
	}
	return contests
}

func isClosed(channel <-chan struct{}) bool {
	select {
	case <-channel:
		return true
	default:
		return false
	}
}

func TestFaultLeaderKill(t *testing.T) {
	nodes := request("nodes")
	contests := contend(t, "app/kill", nodes[1], nodes[2], throughElection)
	request("kill")
	eventually(t, "a write commits", func() bool {
		_, err := connect(nodes[1], token).KV().Put(&api.KVPair{Key: "app/after-kill"}, nil)
		return err == nil
	})
	request("restart")
	for _, c := range contests {
		equal(t, []any{false, 0}, []any{isClosed(c.lost), len(c.acquired)})
		ok(c.holder.release())
		receive(t, "the contender acquires", c.acquired)
		ok(c.contender.release())
	}
}

func TestFaultPartition(t *testing.T) {
	nodes := request("nodes")
	contests := contend(t, "app/partition", nodes[0], nodes[1], 0)
	request("isolate")
	for _, c := range contests {
		equal(t, true, receive(t, "the contender acquires", c.acquired))
	}
	request("heal")
	for _, c := range contests {
		ok(c.contender.release())
	}
}

// Each address is a proxy that prefers another node. With the default options, one failed request loses the lock.
func TestRollingRestart(t *testing.T) {
	holders, lost := map[string]primitive{}, map[string]<-chan struct{}{}
	for number := range addresses {
		key := fmt.Sprint("app/rolling/lock", number)
		lock, semaphore := must(node(number).LockKey(key)), must(node(number).SemaphorePrefix("app/rolling/slots", 3))
		holders[key] = primitive{lock.Lock, lock.Unlock}
		holders[fmt.Sprint("slot ", number)] = primitive{semaphore.Acquire, semaphore.Release}
	}
	for name, holder := range holders {
		lost[name] = must(holder.acquire(nil))
	}
	keys := func() api.KVPairs { return result(node(0).KV().List("app/rolling/", nil)) }
	before := keys()
	request("roll")
	if !reflect.DeepEqual(before, keys()) {
		t.Error("the keys or their sessions changed")
	}
	for name, holder := range holders {
		if isClosed(lost[name]) {
			t.Errorf("%s was lost", name)
		}
		ok(holder.release())
	}
}
