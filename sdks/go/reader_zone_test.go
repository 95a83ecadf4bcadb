package quorate_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"iter"
	"net"
	"net/http"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	quorate "example.com/quorate/sdks/go"
	"example.com/quorate/sdks/go/quoratetest"
	pb "example.com/quorate/sdks/go/quoratev1"
)

type devNode struct{ Client, Metrics, Config string }

func nodesOf(c *quoratetest.Cluster) (nodes []devNode) {
	for line := range strings.Lines(must(c.Run("dev", "status", "--output", "json"))) {
		var n devNode
		must(0, json.Unmarshal([]byte(line), &n))
		nodes = append(nodes, n)
	}
	return nodes
}

// sent returns the bytes that the node has sent to readers.
func (n devNode) sent() (bytes float64) {
	page := must(http.Get("http://" + n.Metrics + "/metrics"))
	defer page.Body.Close()
	for line := range strings.Lines(string(must(io.ReadAll(page.Body)))) {
		if strings.HasPrefix(line, "quorate_topic_bytes_out_total") {
			bytes += must(strconv.ParseFloat(strings.Fields(line)[1], 64))
		}
	}
	return bytes
}

// faultyRead changes what a client sees of a replica: it is "behind" at offset 0, "cut off" or "failing".
type faultyRead struct {
	grpc.ClientStream
	fault   string
	isLocal bool
}

func (s *faultyRead) SendMsg(request any) error {
	s.isLocal = request.(*pb.ReadRequest).Consistency == pb.Consistency_CONSISTENCY_LOCAL
	return s.ClientStream.SendMsg(request)
}

func (s *faultyRead) RecvMsg(response any) error {
	if s.fault == "cut off" && !s.isLocal {
		return status.Error(codes.Unavailable, "no leader")
	} else if s.fault == "failing" && s.isLocal {
		return status.Error(codes.DataLoss, "damaged")
	}
	for {
		if err := s.ClientStream.RecvMsg(response); err != nil || !s.isLocal {
			return err
		}
		if end := response.(*pb.ReadResponse).GetEnd(); end != nil {
			if s.fault == "behind" {
				end.EndOffset = 0
			}
			return nil
		}
	}
}

func withFault(n devNode, fault string, isHealed *atomic.Bool) quorate.Option {
	return quorate.WithDialOptions(grpc.WithChainStreamInterceptor(func(
		ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string, open grpc.Streamer,
		options ...grpc.CallOption,
	) (grpc.ClientStream, error) {
		stream, err := open(ctx, desc, conn, method, options...)
		if method == pb.ReaderService_Read_FullMethodName && strings.HasSuffix(conn.Target(), n.Client) && !isHealed.Load() {
			stream = &faultyRead{ClientStream: stream, fault: fault}
		}
		return stream, err
	}))
}

// followInZone starts a reader of the topic "log" in the zone z2. Its result publishes until the given nodes, one
// for each partition, serve that reader, and checks that each message arrives once.
func (f *fixture) followInZone(start quorate.Position) (awaitServer func(...devNode)) {
	lag := quorate.WithLagMax(500 * time.Millisecond)
	reader := must(f.client.NewReader(f.ctx, "log", quorate.From(start), quorate.InZone("z2"), lag))
	pull, stop := iter.Pull2(reader.Messages(f.ctx))
	f.Cleanup(stop)
	publisher := must(f.client.NewPublisher(f.ctx, "log"))
	return func(nodes ...devNode) {
		served := 0
		f.eventually(fmt.Sprint(nodes, " serve"), func() bool {
			before := []float64{nodes[0].sent(), nodes[1].sent()}
			receipt := must(publisher.Publish(f.ctx, numbered(4, 4)[served]))
			message, err, _ := pull()
			f.ok(err)
			f.equal([]any{message.Partition, message.Offset}, []any{receipt.Partition, receipt.Offset})
			if served++; nodes[message.Partition].sent() == before[message.Partition] {
				served = 0
			}
			return served == 4
		})
	}
}

// Node N is in the zone zN. Nodes 1 and 3 lead a partition each: the balancer would undo two leaderships on one node.
func TestReadersInAZone(t *testing.T) {
	zones := quoratetest.Start(t, quoratetest.WithNodes(3))
	nodes := nodesOf(zones)
	for i, n := range nodes {
		config := strings.Replace(string(must(os.ReadFile(n.Config))), "[node]", fmt.Sprintf("[node]\nzone = 'z%d'", i+1), 1)
		must(0, os.WriteFile(n.Config, []byte(config), 0o600))
	}
	must(zones.Run("dev", "kill", "all"))
	must(zones.Run("dev", "restart", "all"))
	f := setUpOn(t, zones)
	f.name = "log"
	service := pb.NewClusterServiceClient(f.client.Conn())
	f.eventually("all nodes have zones", func() bool {
		members := must(service.GetCluster(f.ctx, &pb.GetClusterRequest{})).Cluster.Nodes
		return !slices.ContainsFunc(members, func(n *pb.Node) bool { return n.Zone == "" })
	})
	f.topic(quorate.WithReplicas(3), quorate.WithPartitions(2))
	for index := range uint32(2) {
		request := &pb.TransferLeaderRequest{Topic: "log", Partition: index, TargetNodeId: 1 + 2*uint64(index)}
		f.eventually("the leader has moved", func() bool { return errorOf(service.TransferLeader(f.ctx, request)) == nil })
	}
	f.publish(numbered(20, 20)...)
	readsAll := func(f *fixture, zone string) {
		f.Helper()
		f.equal(len(f.read("log", quorate.InZone(zone))), len(f.read("log")))
	}

	t.Run("only the zone's node serves", func(t *testing.T) {
		f := setUpOn(t, zones)
		for zone, servers := range map[string][]int{"z1": {1}, "z2": {2}, "z3": {3}, "": {1, 3}} {
			f.eventually("only its nodes serve "+zone, func() bool {
				before := []float64{nodes[0].sent(), nodes[1].sent(), nodes[2].sent()}
				f.equal(len(f.read("log", quorate.InZone(zone))), 20)
				for i, n := range nodes {
					if (n.sent() > before[i]) != slices.Contains(servers, i+1) {
						return false
					}
				}
				return true
			})
		}
	})
	t.Run("a misspelt zone", func(t *testing.T) {
		var log logRecorder
		f := setUpOn(t, zones, log.option())
		readsAll(f, "Z2")
		log.await(f, `zone=Z2 zones="[z1 z2 z3]"`)
	})
	t.Run("one reachable address", func(t *testing.T) {
		var log logRecorder
		dialer := grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
			if address != nodes[2].Client {
				return nil, errors.New("no route")
			}
			return new(net.Dialer).DialContext(ctx, "tcp", address)
		})
		f := setUpOn(t, zones, log.option(), quorate.WithDialOptions(dialer))
		readsAll(f, "z2")
		log.await(f, "no node in the zone is available directly")
	})
	t.Run("wrong requests", func(t *testing.T) {
		f := setUpOn(t, zones)
		for reason, option := range map[quorate.Reason]quorate.ReaderOption{
			quorate.ErrOffsetOutOfRange: quorate.From(quorate.AtOffset(1e6)),
			quorate.ErrInvalidFilter:    quorate.Matching("("),
		} {
			for _, err := range must(f.client.NewReader(f.ctx, "log", quorate.InZone("z2"), option)).Messages(f.ctx) {
				f.fails(err, reason)
			}
		}
	})
	t.Run("a stale end", func(t *testing.T) {
		readsAll(setUpOn(t, zones, withFault(nodes[1], "behind", new(atomic.Bool))), "z2")
	})
	for _, fault := range []string{"behind", "cut off", "failing"} {
		t.Run("a replica that is "+fault, func(t *testing.T) {
			var isHealed atomic.Bool
			awaitServer := setUpOn(t, zones, withFault(nodes[1], fault, &isHealed)).followInZone(quorate.Latest())
			awaitServer(nodes[0], nodes[2])
			isHealed.Store(true)
			awaitServer(nodes[1], nodes[1])
		})
	}
	t.Run("a killed node", func(t *testing.T) {
		awaitServer := setUpOn(t, zones).followInZone(quorate.AtTime(time.Now()))
		awaitServer(nodes[1], nodes[1])
		must(zones.Run("dev", "kill", "2"))
		awaitServer(nodes[0], nodes[2])
		must(zones.Run("dev", "restart", "2"))
		awaitServer(nodes[1], nodes[1])
	})
}
