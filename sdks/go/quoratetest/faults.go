package quoratetest

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	quorate "example.com/quorate/sdks/go"
)

const (
	// electionTimeout is how long Leader waits for an election.
	electionTimeout = time.Minute
	pollInterval    = 50 * time.Millisecond
)

// node is a line of `quorate dev status`.
type node struct {
	ID      uint64 `json:"node_id"`
	State   string `json:"state"`
	Address string `json:"client"`
}

// Leader returns the id of the node that leads a partition. It waits until a running node does, as after a fault.
func (c *Cluster) Leader(t testing.TB, topic string, partition uint32) uint64 {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), electionTimeout)
	defer cancel()

	running := slices.DeleteFunc(c.nodes(t), func(n node) bool { return n.State != "running" })
	client, err := c.connectDirectly(ctx, running)
	if err != nil {
		t.Fatalf("quoratetest: looking for the leader of topic %q: %v", topic, err)
	}
	defer client.Close()

	for {
		found, err := client.Topic(ctx, topic)
		if err != nil {
			t.Fatalf("quoratetest: looking for the leader of topic %q: %v", topic, err)
		}
		if count := len(found.PartitionStatus); int(partition) >= count {
			t.Fatalf("quoratetest: partition is %d; topic %q has 0 to %d", partition, topic, count-1)
		}
		leader := found.PartitionStatus[partition].LeaderNodeId
		if slices.ContainsFunc(running, func(n node) bool { return n.ID == leader }) {
			return leader
		}
		time.Sleep(pollInterval)
	}
}

// Kill kills a node with SIGKILL, as in a crash. It keeps its data for [Cluster.Restart]. Ids start at 1.
func (c *Cluster) Kill(t testing.TB, id uint64) {
	t.Helper()
	c.mustRun(t, "dev", "kill", fmt.Sprint(id))
}

// Freeze stops a node with SIGSTOP, as if its machine hung: its connections stay open, but nothing answers.
func (c *Cluster) Freeze(t testing.TB, id uint64) {
	t.Helper()
	c.mustRun(t, "dev", "pause", fmt.Sprint(id))
}

// Resume lets a frozen node continue.
func (c *Cluster) Resume(t testing.TB, id uint64) {
	t.Helper()
	c.mustRun(t, "dev", "resume", fmt.Sprint(id))
}

// Restart stops a node gracefully unless it was killed, starts it with its data, and waits until it responds.
func (c *Cluster) Restart(t testing.TB, id uint64) {
	t.Helper()
	c.mustRun(t, "dev", "restart", fmt.Sprint(id))
}

// KillLeader kills the leader of a partition, and returns its id.
func (c *Cluster) KillLeader(t testing.TB, topic string, partition uint32) uint64 {
	t.Helper()
	id := c.Leader(t, topic, partition)
	c.Kill(t, id)
	return id
}

// FreezeLeader freezes the leader of a partition, and returns its id.
func (c *Cluster) FreezeLeader(t testing.TB, topic string, partition uint32) uint64 {
	t.Helper()
	id := c.Leader(t, topic, partition)
	c.Freeze(t, id)
	return id
}

// RestartLeader restarts the leader of a partition gracefully, as an upgrade does, and returns its id.
func (c *Cluster) RestartLeader(t testing.TB, topic string, partition uint32) uint64 {
	t.Helper()
	id := c.Leader(t, topic, partition)
	c.Restart(t, id)
	return id
}

// Heal resumes the frozen nodes, and restarts the killed ones. Tests that share a cluster should defer it.
func (c *Cluster) Heal(t testing.TB) {
	t.Helper()
	nodes := c.nodes(t)
	// Resuming comes first, because a restarted node may wait for a majority.
	for _, n := range nodes {
		if n.State == "paused" {
			c.Resume(t, n.ID)
		}
	}

	for _, n := range nodes {
		if n.State != "stopped" {
			continue
		}
		// A node that was removed from the cluster can't start again, and the attempt unlists it.
		_, err := c.Run("dev", "restart", fmt.Sprint(n.ID))
		if err != nil && slices.ContainsFunc(c.nodes(t), func(listed node) bool { return listed.ID == n.ID }) {
			t.Fatal(err)
		}
	}
}

// connectDirectly asks only the given nodes, because a frozen node or a proxy with a fault would delay the answer.
func (c *Cluster) connectDirectly(ctx context.Context, nodes []node) (*quorate.Client, error) {
	if len(nodes) == 0 {
		return nil, errors.New("no node is running")
	}
	return quorate.Connect(ctx, addressesOf(nodes), c.credentials()...)
}

// addressesOf lists the nodes' own addresses, separated by commas.
func addressesOf(nodes []node) string {
	var addresses []string
	for _, n := range nodes {
		addresses = append(addresses, n.Address)
	}
	return strings.Join(addresses, ",")
}

func (c *Cluster) nodes(t testing.TB) (nodes []node) {
	t.Helper()
	for line := range strings.Lines(c.mustRun(t, "dev", "status", "--output", "json")) {
		var n node
		if err := json.Unmarshal([]byte(line), &n); err != nil {
			t.Fatalf("quoratetest: quorate dev status: %v", err)
		}
		nodes = append(nodes, n)
	}
	return nodes
}

func (c *Cluster) mustRun(t testing.TB, arguments ...string) string {
	t.Helper()
	output, err := c.Run(arguments...)
	if err != nil {
		t.Fatal(err)
	}
	return output
}
