package cacheservice

import (
	"strings"
	"sync"
	"time"

	"cacheservice/internal/near"
)

// A write in a namespace with near_cache = true may wait for 150 ms, until the holders of its key have dropped their
// copies. This file keeps other calls from waiting with it: each such namespace has queues of its own, its lanes, and
// a batch that waits there makes room for another.
const (
	maxLanes   = 32 // For each node. Further namespaces share a lane, but no batch.
	waitsAfter = 5 * time.Millisecond
	maxWaiting = 64 // Batches in a lane. They last for over 150 ms, at streamsPerQueue for each waitsAfter.
)

type lanes struct {
	mutex  sync.Mutex
	queues map[lane]*queue
}

type lane struct {
	namespace string
	kind      batchKind
}

// queueOf returns the call's queue, and the namespace of its batch if that is a lane.
func (n *node) queueOf(call *call) (q *queue, namespace string) {
	if !call.isWrite() || !near.Contains(n.cluster.view.Load().exact, call.key) {
		return &n.queues[call.kind], ""
	}
	namespace = namespaceOf(call.key)
	return n.lanes.of(lane{namespace, call.kind}), namespace
}

func (l *lanes) of(name lane) *queue {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	if l.queues == nil {
		l.queues = map[lane]*queue{}
	} else if len(l.queues) >= maxLanes && l.queues[name] == nil {
		name.namespace = ""
	}
	if l.queues[name] == nil {
		l.queues[lane{strings.Clone(name.namespace), name.kind}] = &queue{isLane: true}
	}
	return l.queues[name]
}

// watchForWait allows a lane one more stream if the batch that leaves now takes long, until returned is called.
func (n *node) watchForWait(q *queue) (returned func()) {
	if !q.isLane {
		return func() {}
	}
	var waits, hasReturned bool
	timer := time.AfterFunc(waitsAfter, func() {
		q.mutex.Lock()
		defer q.mutex.Unlock()
		if waits = !hasReturned && q.waiting < maxWaiting; waits {
			if q.waiting++; len(q.batches) > 0 {
				n.dispatch(q)
			}
		}
	})
	return func() {
		timer.Stop()
		q.mutex.Lock()
		defer q.mutex.Unlock()
		if hasReturned = true; waits {
			q.waiting--
		}
	}
}
