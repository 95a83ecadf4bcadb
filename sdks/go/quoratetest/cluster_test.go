package quoratetest

import (
	"context"
	"net"
	"slices"
	"testing"

	quorate "example.com/quorate/sdks/go"
	pb "example.com/quorate/sdks/go/quoratev1"
)

func TestEachFaultHitsARunningLeaderAndHealUndoesThem(t *testing.T) {
	cluster := Start(t, WithNodes(3), Secure())
	cluster.mustRun(t, "topic", "create", "jobs")

	frozen := cluster.FreezeLeader(t, "jobs", 0)
	killed := cluster.KillLeader(t, "jobs", 0)
	if nodes := cluster.nodes(t); nodes[frozen-1].State != "paused" || nodes[killed-1].State != "stopped" {
		t.Fatalf("after freezing node %d and killing node %d, the nodes are %v", frozen, killed, nodes)
	}

	cluster.Heal(t)
	if nodes := cluster.nodes(t); slices.ContainsFunc(nodes, func(n node) bool { return n.State != "running" }) {
		t.Fatalf("after healing, the nodes are %v", nodes)
	}

	// The status shows the ids of the processes.
	before := cluster.mustRun(t, "dev", "status")
	cluster.RestartLeader(t, "jobs", 0)
	if cluster.mustRun(t, "dev", "status") == before {
		t.Fatal("no node has a new process")
	}
}

func TestANodeAdvertisesItsProxy(t *testing.T) {
	proxy, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer proxy.Close()
	address := proxy.Addr().String()
	cluster := Start(t, Advertise(address))

	direct, err := quorate.Connect(t.Context(), cluster.ListenAddresses()[0])
	if err != nil {
		t.Fatal(err)
	}
	defer direct.Close()
	response, err := pb.NewClusterServiceClient(direct.Conn()).GetCluster(t.Context(), &pb.GetClusterRequest{})
	if err != nil {
		t.Fatal(err)
	}
	if advertised := response.Cluster.Nodes[0].Address; advertised != address || cluster.Servers != address {
		t.Fatalf("the node advertises %s, and Servers is %s; want %s", advertised, cluster.Servers, address)
	}
}

func TestAHandlerTakesAMadeUpDelivery(t *testing.T) {
	var order int
	var handler quorate.Handler = func(_ context.Context, d *quorate.Delivery) error {
		if d.Attempt != 1 || d.LeaseLost() {
			t.Errorf("the delivery isn't a first attempt with a lease: %+v", d)
		}
		return d.DecodeJSON(&order)
	}
	if err := handler(t.Context(), NewDelivery(quorate.Message{Data: []byte("7")})); err != nil || order != 7 {
		t.Fatalf("got order %d and the error %v", order, err)
	}
}
