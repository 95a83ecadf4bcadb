package quorate

import (
	"context"
	"slices"
	"sync"
	"time"

	pb "example.com/quorate/sdks/go/quoratev1"
)

// replicaLagMax is the time in which a replica must reach its leader's end. It is also the interval of the checks.
const replicaLagMax = 5 * time.Second

// InZone reads each partition from a replica whose node has this node.zone. While there is none, or it fails, is cut
// off or lags, the reader uses the leader, without a gap or a repeat. An empty zone reads from leaders, as by default.
func InZone(zone string) ReaderOption { return func(s *readerSettings) { s.zoneName = zone } }

// readerZone is one reader's view of the replicas in its zone.
//
// The stream of a replica that is cut off or behind looks like that of an idle partition. So each node is checked apart
// from the streams, which also keeps filters and a slow program out of the result.
type readerZone struct {
	reader *Reader
	// beyondEnd holds the start offsets that lay beyond their partition's end. Only NewReader writes it.
	beyondEnd map[uint32]uint64

	mu       sync.Mutex
	health   map[replicaRef]replicaHealth
	checking map[*node]bool
}

type replicaRef struct {
	node      *node
	partition uint32
}

type replicaHealth struct {
	isUsable bool
	foundAt  time.Time
}

// zoneReplica is a replica on a connected node, as the cluster map describes it.
type zoneReplica struct {
	node                  *node
	isReachable, isLeader bool
}

// newReaderZone takes the leaders' end offsets by partition.
func newReaderZone(r *Reader, ends []uint64) *readerZone {
	z := &readerZone{
		reader: r, beyondEnd: map[uint32]uint64{}, health: map[replicaRef]replicaHealth{}, checking: map[*node]bool{},
	}
	for index, at := range r.cursors {
		if at.next.kind == positionOffset && at.next.number > ends[index] {
			z.beyondEnd[index] = at.next.number
		}
	}
	if zones, isAvailable := r.client.router.describeZones(r.zoneName); !slices.Contains(zones, r.zoneName) {
		r.client.logger.Warn("quorate: reading from leaders, because no node is in the zone",
			"topic", r.topic.name, "zone", r.zoneName, "zones", zones)
	} else if !isAvailable {
		r.client.logger.Warn("quorate: reading from leaders, because no node in the zone is available directly",
			"topic", r.topic.name, "zone", r.zoneName)
	}
	return z
}

// pick returns a usable replica for reading from a position, or nil. It starts the checks that are due.
func (z *readerZone) pick(index uint32, from Position) *node {
	// A replica that lags would resolve a time too early. Any replica waits at an offset that the leader refuses.
	if offset, ok := z.beyondEnd[index]; from.kind == positionTime || ok && from.number == offset {
		return nil
	}
	replicas := z.replicas(index)
	z.mu.Lock()
	defer z.mu.Unlock()
	var usable []zoneReplica
	for _, replica := range replicas {
		if !z.checking[replica.node] {
			z.checking[replica.node] = true
			go z.check(replica.node)
		}
		// A check overrides the map, which may come from a node that is cut off itself.
		if health, ok := z.health[replicaRef{replica.node, index}]; health.isUsable || !ok && replica.isReachable {
			usable = append(usable, replica)
		}
	}
	if len(usable) == 0 {
		return nil
	}
	if i := slices.IndexFunc(usable, func(it zoneReplica) bool { return it.isLeader }); i >= 0 {
		return usable[i].node
	}
	return usable[int(index)%len(usable)].node
}

func (z *readerZone) replicas(index uint32) []zoneReplica {
	return z.reader.client.router.replicasIn(z.reader.zoneName, partitionRef{z.reader.topic, index})
}

// avoid excludes replicas until they pass a check that begins later.
func (z *readerZone) avoid(n *node, partitions ...uint32) {
	for _, index := range partitions {
		z.record(replicaRef{n, index}, replicaHealth{false, time.Now()})
	}
}

func (z *readerZone) record(replica replicaRef, health replicaHealth) {
	z.mu.Lock()
	defer z.mu.Unlock()
	if !health.foundAt.Before(z.health[replica].foundAt) {
		z.health[replica] = health
	}
}

// check gets the leaders' ends through a node, which fails if it is cut off. Its replicas must then reach them. A check
// outlives the iteration that started it, or a program with short iterations would never finish one.
func (z *readerZone) check(n *node) {
	defer func() {
		z.mu.Lock()
		defer z.mu.Unlock()
		delete(z.checking, n)
	}()
	r, began := z.reader, time.Now()
	partitions := slices.Clone(r.chosen)
	if len(partitions) == 0 {
		count, _ := r.client.router.describe(r.topic)
		partitions = allPartitions(count)
	}
	partitions = slices.DeleteFunc(partitions, func(index uint32) bool {
		return !slices.ContainsFunc(z.replicas(index), func(it zoneReplica) bool { return it.node == n })
	})
	if len(partitions) == 0 {
		return
	}
	due := z.ends(route{node: n}, partitions)
	if !sleep(r.client.ctx, r.lagMax) || due == nil {
		return
	}
	for index, end := range z.ends(replicaRoute(n), partitions) {
		z.record(replicaRef{n, index}, replicaHealth{end >= due[index], began})
	}
}

// ends asks once for end offsets. After a failure it avoids the node's replicas, and returns nil.
func (z *readerZone) ends(to route, partitions []uint32) map[uint32]uint64 {
	ctx, cancel := context.WithTimeout(z.reader.client.ctx, attemptTimeout)
	defer cancel()
	ends := map[uint32]uint64{}
	// Every read ends with an error, so only the responses tell whether it was complete.
	z.reader.read(ctx, to, z.reader.endsRequest(partitions), func(response *pb.ReadResponse) *Error {
		if end := response.GetEnd(); end != nil {
			ends[end.Partition] = end.EndOffset
		}
		return nil
	})
	if len(ends) < len(partitions) {
		z.avoid(to.node, partitions...)
		return nil
	}
	return ends
}

func replicaRoute(n *node) route { return route{node: n, direct: true, local: true} }

// replicasIn returns a partition's replicas on the available nodes of a zone.
func (r *router) replicasIn(zone string, p partitionRef) (replicas []zoneReplica) {
	r.mu.Lock()
	defer r.mu.Unlock()
	leader := r.leaderOf(&p)
	if leader == nil {
		return nil
	}
	ids := r.topics[p.topic.name].replicas[p.index]
	for _, member := range r.members {
		if member.Zone == zone && slices.Contains(ids, member.NodeId) && r.isAvailable(member) {
			replicas = append(replicas, zoneReplica{r.nodeAt(member.Address), member.Reachable, member.NodeId == leader.node})
		}
	}
	return replicas
}

// describeZones returns the names of all zones, and whether a node of the given one is available.
func (r *router) describeZones(zone string) (zones []string, isAvailable bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, member := range r.members {
		if member.Zone != "" && !slices.Contains(zones, member.Zone) {
			zones = append(zones, member.Zone)
		}
		isAvailable = isAvailable || member.Zone == zone && r.isAvailable(member)
	}
	return zones, isAvailable
}

// isAvailable reports whether a node can serve its zone's readers. An address that several nodes share is a load
// balancer's, and may lead to any zone. The caller holds mu.
func (r *router) isAvailable(member *pb.Node) bool {
	sharesAddress := func(other *pb.Node) bool { return other != member && other.Address == member.Address }
	return !member.Draining && r.nodeAt(member.Address).isUp() && !slices.ContainsFunc(r.members, sharesAddress)
}
