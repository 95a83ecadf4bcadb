package quorate

import (
	"context"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	grpcbackoff "google.golang.org/grpc/backoff"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/metadata"

	pb "example.com/quorate/sdks/go/quoratev1"
)

const (
	// mapWatchers is the number of nodes whose cluster maps are watched. If one hangs, the other reports the failover.
	mapWatchers = 2
	// startupGrace is how long a client that has never reached a node retries while none accepts a connection.
	startupGrace     = 3 * time.Second
	responseBytesMax = 32 << 20
)

// router holds the cluster map and a connection to every node, and chooses the node for each request.
type router struct {
	client      *Client
	seeds       []string
	dialOptions []grpc.DialOption
	clusterID   atomic.Uint64 // 0 until it is known.

	mu        sync.Mutex
	nodes     []*node // In order of preference: a node that fails moves to the end.
	cluster   string
	version   uint64
	addresses map[uint64]string
	members   []*pb.Node
	topics    map[string]*topicView
	change    chan struct{} // Closed and replaced when the map or a connection changes.
}

type node struct {
	address   string
	conn      *grpc.ClientConn
	isWatched bool
	isForeign bool // The node belongs to another cluster.
	liveness
}

// topicRef names a topic. The id distinguishes it from a recreated topic of the same name.
type topicRef struct {
	name string
	id   uint64
}

type partitionRef struct {
	topic topicRef
	index uint32
}

type topicView struct {
	id              uint64
	messageBytesMax uint64
	leaders         []leadership
	replicas        [][]uint64 // Node ids by partition.
}

// leadership is a partition's leader in a Raft term. Node 0 means unknown.
type leadership struct{ term, node uint64 }

func (l leadership) isNewerThan(other leadership) bool {
	return l.term > other.term || l.term == other.term && l.node > other.node
}

// route is the node for a request. A direct request fails with NOT_LEADER instead of being forwarded.
type route struct {
	node   *node
	direct bool
	local  bool // The node serves a read from its own replica, even if that follows.
}

func newRouter(c *Client, seeds []string, transport credentials.TransportCredentials) *router {
	reconnect := grpcbackoff.Config{BaseDelay: 50 * time.Millisecond, Multiplier: 2, Jitter: 0.2, MaxDelay: time.Second}
	options := []grpc.DialOption{
		grpc.WithTransportCredentials(transport),
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: reconnect, MinConnectTimeout: attemptTimeout}),
		// gRPC allows no shorter interval.
		grpc.WithKeepaliveParams(keepalive.ClientParameters{
			Time: 10 * time.Second, Timeout: attemptTimeout, PermitWithoutStream: true,
		}),
		grpc.WithIdleTimeout(0),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(responseBytesMax)),
	}
	return &router{client: c, seeds: seeds, dialOptions: append(options, c.dialOptions...), change: make(chan struct{})}
}

// start fetches the first cluster map, and starts the watchers.
func (r *router) start(ctx context.Context) *Error {
	ctx, cancel := withTimeout(ctx, r.client.requestTimeout)
	defer cancel()
	r.mu.Lock()
	for _, address := range r.seeds {
		if err := r.dial(address); err != nil {
			r.mu.Unlock()
			return newError(ErrInvalidSetting, "server %s: %w", address, err)
		}
	}
	seeds := slices.Clone(r.nodes)
	r.mu.Unlock()

	type outcome struct {
		cluster *pb.ClusterMap
		headers metadata.MD
		err     *Error
	}
	outcomes := make(chan outcome, len(seeds))
	for _, seed := range seeds {
		go func() {
			var headers metadata.MD
			cluster, err := r.firstMap(ctx, seed, &headers)
			outcomes <- outcome{cluster, headers, err}
		}()
	}
	var failures []string
	for range seeds {
		switch first := <-outcomes; {
		case first.err == nil:
			r.learnClusterID(first.headers)
			r.merge(first.cluster)
			r.startWatchers()
			r.awaitConnections(ctx)
			return nil
		case !first.err.retryable || first.err.Reason == ErrUnauthenticated:
			return first.err
		default:
			failures = append(failures, first.err.Message)
		}
	}
	failure := unreachable("no node of the cluster can be reached: %s", strings.Join(failures, "; "))
	if ctx.Err() != nil {
		return contextError(ctx, failure)
	}
	return failure
}

func (r *router) firstMap(ctx context.Context, seed *node, headers *metadata.MD) (*pb.ClusterMap, *Error) {
	var pauses backoff
	for started := time.Now(); ; {
		response := &pb.GetClusterResponse{}
		method := pb.ClusterService_GetCluster_FullMethodName
		err := r.client.invoke(ctx, route{node: seed}, method, &pb.GetClusterRequest{}, response, grpc.Header(headers))
		if err == nil {
			return response.GetCluster(), nil
		}
		isAbsent := err.Reason == ErrUnreachable && time.Since(started) > startupGrace
		if !err.retryable || isAbsent || !sleep(ctx, pauses.after(err)) {
			return nil, err
		}
	}
}

// awaitConnections waits briefly for the discovered nodes, so that the first requests go straight to the leaders.
func (r *router) awaitConnections(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	r.mu.Lock()
	nodes := slices.Clone(r.nodes)
	r.mu.Unlock()
	for _, n := range nodes {
		state := n.conn.GetState()
		for (state == connectivity.Idle || state == connectivity.Connecting) && n.conn.WaitForStateChange(ctx, state) {
			state = n.conn.GetState()
		}
	}
}

// dial starts to keep a connection to an address, unless there is one. The caller holds mu.
func (r *router) dial(address string) error {
	if r.nodeAt(address) != nil || !r.client.mayConnectTo(address) || r.client.ctx.Err() != nil {
		return nil
	}
	conn, err := grpc.NewClient("passthrough:///"+address, r.dialOptions...)
	if err != nil {
		return err
	}
	n := &node{address: address, conn: conn}
	n.answering, n.stopAnswering = context.WithCancel(context.Background())
	r.nodes = append(r.nodes, n)
	go func() {
		for state := conn.GetState(); state != connectivity.Shutdown; state = conn.GetState() {
			r.mu.Lock()
			if state == connectivity.Idle {
				n.isForeign = false // Another process may listen at the address next time.
				conn.Connect()
			}
			r.notify()
			r.mu.Unlock()
			conn.WaitForStateChange(context.Background(), state)
		}
	}()
	return nil
}

func (r *router) close() {
	r.mu.Lock()
	nodes := r.nodes
	r.nodes = nil
	r.mu.Unlock()
	for _, n := range nodes {
		n.conn.Close()
	}
}

func (r *router) nodeAt(address string) *node {
	for _, n := range r.nodes {
		if n.address == address {
			return n
		}
	}
	return nil
}

func (n *node) isUp() bool {
	return n != nil && !n.isForeign && !n.isSilent.Load() && n.conn.GetState() == connectivity.Ready
}

func (r *router) notify() {
	close(r.change)
	r.change = make(chan struct{})
}

// changed returns a channel that is closed at the next change of the map or of a connection.
func (r *router) changed() <-chan struct{} {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.change
}

func (r *router) startWatchers() {
	for range mapWatchers {
		go r.watch()
	}
}

// watch follows the cluster map of one node after another, until the client is closed.
func (r *router) watch() {
	var pauses backoff
	for ctx := r.client.ctx; ctx.Err() == nil; {
		r.mu.Lock()
		changed := r.change
		var watched *node
		if i := slices.IndexFunc(r.nodes, func(n *node) bool { return !n.isWatched && n.isUp() }); i >= 0 {
			watched = r.nodes[i]
			watched.isWatched = true
		}
		r.mu.Unlock()
		if watched == nil {
			select {
			case <-changed:
			case <-ctx.Done():
			}
			continue
		}
		err := r.follow(watched, &pauses)
		r.mu.Lock()
		watched.isWatched = false
		r.mu.Unlock()
		sleep(ctx, pauses.after(err))
	}
}

func (r *router) follow(n *node, pauses *backoff) *Error {
	ctx, cancel := context.WithCancel(r.client.ctx)
	defer cancel()
	call, failure := r.client.begin(ctx, route{node: n})
	if failure != nil {
		return failure
	}
	stream, err := pb.NewClusterServiceClient(n.conn).WatchCluster(call.ctx, &pb.WatchClusterRequest{})
	for err == nil {
		var response *pb.WatchClusterResponse
		if response, err = stream.Recv(); err == nil {
			if !r.merge(response.GetCluster()) {
				r.client.logger.Warn("quorate: ignoring a node of another cluster", "address", n.address)
				r.mu.Lock()
				n.isForeign = true
				r.mu.Unlock()
				return newError(ErrClusterMismatch, "%s belongs to another cluster", n.address)
			}
			*pauses = backoff{}
		}
	}
	return call.failed(err)
}

// merge adds a node's cluster map to what is known. It returns false if the map is that of another cluster.
func (r *router) merge(cluster *pb.ClusterMap) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	defer r.notify()
	differs := func(known, reported string) bool { return known != "" && reported != "" && known != reported }
	if differs(r.cluster, cluster.GetCluster()) || !r.acceptClusterID(cluster.GetClusterId(), 16) {
		return false
	}
	r.cluster = cluster.GetCluster()
	reported := make(map[string]*topicView, len(cluster.GetTopics()))
	for _, topic := range cluster.GetTopics() {
		count := len(topic.Partitions)
		view := &topicView{topic.TopicId, topic.MaxMessageBytes, make([]leadership, count), make([][]uint64, count)}
		for _, p := range topic.Partitions {
			if int(p.Partition) < len(view.leaders) {
				view.leaders[p.Partition] = leadership{p.LeaderTerm, p.LeaderNodeId}
				view.replicas[p.Partition] = p.ReplicaNodeIds
			}
		}
		reported[topic.Name] = view
		r.probeFormerLeaders(r.topics[topic.Name], view)
	}
	older := reported
	if cluster.GetVersion() >= r.version {
		older, r.topics, r.version = r.topics, reported, cluster.GetVersion()
		r.setNodes(cluster.GetNodes())
	}
	// Leaders change without a new version, so the older map may know newer leaders.
	for name, topic := range r.topics {
		if other := older[name]; other != nil && other.id == topic.id {
			for i := range min(len(topic.leaders), len(other.leaders)) {
				if other.leaders[i].isNewerThan(topic.leaders[i]) {
					topic.leaders[i] = other.leaders[i]
				}
			}
		}
	}
	return true
}

func (r *router) setNodes(nodes []*pb.Node) {
	r.members, r.addresses = nodes, map[uint64]string{}
	wanted := slices.Clone(r.seeds)
	for _, n := range nodes {
		r.addresses[n.NodeId] = n.Address
		wanted = append(wanted, n.Address)
		if err := r.dial(n.Address); err != nil {
			r.client.logger.Debug("quorate: unusable node address", "address", n.Address, "error", err)
		}
	}
	r.nodes = slices.DeleteFunc(r.nodes, func(n *node) bool {
		isRemoved := !slices.Contains(wanted, n.address)
		if isRemoved {
			go n.conn.Close()
		}
		return isRemoved
	})
}

// leaderOf returns the partition's entry in the map, or nil. The caller holds mu.
func (r *router) leaderOf(p *partitionRef) *leadership {
	if p == nil {
		return nil
	}
	topic := r.topics[p.topic.name]
	if topic == nil || topic.id != p.topic.id || int(p.index) >= len(topic.leaders) {
		return nil
	}
	return &topic.leaders[p.index]
}

// pick returns the partition's leader if it is connected, or else any connected node. p may be nil.
func (r *router) pick(p *partitionRef) (route, bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if leader := r.leaderOf(p); leader != nil {
		if n := r.nodeAt(r.addresses[leader.node]); n.isUp() {
			return route{node: n, direct: true}, true
		}
	}
	if i := slices.IndexFunc(r.nodes, (*node).isUp); i >= 0 {
		return route{node: r.nodes[i]}, true
	}
	return route{}, false
}

// await waits until pick finds a node.
func (r *router) await(ctx context.Context, p *partitionRef) (route, *Error) {
	var absent <-chan time.Time
	for {
		changed := r.changed()
		if found, ok := r.pick(p); ok {
			return found, nil
		}
		if err, isEverywhere := r.mismatch(); isEverywhere {
			return route{}, err
		}
		if absent == nil && !r.hasMap() {
			absent = time.After(startupGrace)
		}
		select {
		case <-changed:
		case <-absent:
			return route{}, r.noConnection()
		case <-r.client.ctx.Done():
			return route{}, clientClosed()
		case <-ctx.Done():
			return route{}, contextError(ctx, r.noConnection())
		}
	}
}

func (r *router) hasMap() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.topics != nil
}

func (r *router) noConnection() *Error {
	if err, _ := r.mismatch(); err != nil {
		return err
	}
	return unreachable("no connection to any node of the cluster at %s", strings.Join(r.seeds, ","))
}

// demote makes a node the last choice for requests that any node can serve.
func (r *router) demote(n *node) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if i := slices.Index(r.nodes, n); i >= 0 {
		r.nodes = append(slices.Delete(r.nodes, i, i+1), n)
	}
}

// learn applies a NOT_LEADER error from a node to the map.
func (r *router) learn(from *node, p partitionRef, err *Error) {
	if err.Reason != ErrNotLeader {
		return
	}
	var hint leadership
	hint.node, _ = strconv.ParseUint(err.Metadata["leader_node_id"], 10, 64)
	hint.term, _ = strconv.ParseUint(err.Metadata["term"], 10, 64)
	r.mu.Lock()
	defer r.mu.Unlock()
	switch known := r.leaderOf(&p); {
	case known == nil:
		return
	case hint.node != 0 && hint.isNewerThan(*known):
		*known = hint
	case r.addresses[known.node] == from.address:
		known.node = 0
	default:
		return
	}
	r.notify()
}

// describe returns a topic's partition count and message size limit. The count is 0 if the topic was deleted.
func (r *router) describe(topic topicRef) (partitions int, messageBytesMax uint64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if view := r.topics[topic.name]; view != nil && view.id == topic.id {
		return len(view.leaders), view.messageBytesMax
	}
	return 0, 0
}

func (r *router) lookUp(name string) (topicRef, bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if view := r.topics[name]; view != nil {
		return topicRef{name, view.id}, true
	}
	return topicRef{}, false
}

// isMetadataLag reports whether a node doesn't know a topic or partition yet that the map has.
func (r *router) isMetadataLag(topic topicRef, err *Error) bool {
	partitions, _ := r.describe(topic)
	return partitions > 0 && (err.Reason == ErrTopicNotFound || err.Reason == ErrPartitionNotFound)
}

// resolve finds a topic in a fresh map. The watched map may still show a deleted topic of the same name.
func (r *router) resolve(ctx context.Context, name string) (topicRef, error) {
	ctx, cancel := withTimeout(ctx, r.client.requestTimeout)
	defer cancel()
	for pauses := (backoff{}); ; {
		response, err := pb.NewClusterServiceClient(r.client.Conn()).GetCluster(ctx, &pb.GetClusterRequest{})
		if err != nil {
			return topicRef{}, err
		}
		r.merge(response.GetCluster())
		if topic, ok := r.lookUp(name); ok {
			return topic, nil
		}
		// The node's error says why: the name is invalid, the topic is missing, or the caller may not see it.
		if _, err := r.client.Topic(ctx, name); err != nil {
			return topicRef{}, err
		}
		missing := newError(ErrTopicNotFound, "topic %q isn't in the cluster map", name)
		if !sleep(ctx, pauses.after(missing)) {
			return topicRef{}, contextError(ctx, missing)
		}
	}
}

func topicDeleted(topic topicRef) *Error {
	return newError(ErrTopicNotFound, "topic %q was deleted", topic.name)
}
