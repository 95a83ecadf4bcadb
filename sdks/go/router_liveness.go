package quorate

import (
	"context"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/health/grpc_health_v1"
)

// probeTimeout is how long a node that has lost a leadership may take to answer before it counts as hung.
const probeTimeout = 300 * time.Millisecond

// liveness tells a hung node from one that has handed over a leadership. The connection of a hung node stays open, and
// gRPC's keepalives notice it only after 15 s. The router's mutex guards the fields, except for reads of isSilent.
type liveness struct {
	isProbed      bool
	isSilent      atomic.Bool     // The node gets no calls until it answers its probe.
	answering     context.Context // Ends when the node falls silent.
	stopAnswering context.CancelFunc
}

// probeFormerLeaders probes the nodes that a newer view of a topic shows as deposed. The caller holds mu.
func (r *router) probeFormerLeaders(known, reported *topicView) {
	if known == nil || known.id != reported.id {
		return
	}
	for i := range min(len(known.leaders), len(reported.leaders)) {
		former, next := known.leaders[i], reported.leaders[i]
		if !next.isNewerThan(former) || next.node == former.node {
			continue
		}
		if n := r.nodeAt(r.addresses[former.node]); n.isUp() && !n.isProbed {
			n.isProbed = true
			go r.probe(n)
		}
	}
}

// probe keeps calls away from a node while it doesn't answer. An error is an answer too, or ends the connection.
func (r *router) probe(n *node) {
	answered := make(chan struct{})
	go func() {
		defer close(answered)
		grpc_health_v1.NewHealthClient(n.conn).Check(r.client.ctx, &grpc_health_v1.HealthCheckRequest{})
	}()
	select {
	case <-answered:
	case <-time.After(probeTimeout):
		r.mu.Lock()
		n.isSilent.Store(true)
		n.stopAnswering()
		r.notify()
		r.mu.Unlock()
		<-answered
	}

	r.mu.Lock()
	defer r.mu.Unlock()
	n.isProbed = false
	if n.isSilent.Swap(false) {
		n.answering, n.stopAnswering = context.WithCancel(context.Background())
		r.notify()
	}
}

// whileAnswering returns a context that also ends when the node falls silent. It is for calls that can be repeated at
// another node.
func (r *router) whileAnswering(ctx context.Context, n *node) (context.Context, context.CancelFunc) {
	r.mu.Lock()
	answering := n.answering
	r.mu.Unlock()
	ctx, cancel := context.WithCancel(ctx)
	stop := context.AfterFunc(answering, cancel)
	return ctx, func() {
		stop()
		cancel()
	}
}
