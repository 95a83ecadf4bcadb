package quorate_test

import (
	"context"
	"crypto/tls"
	"errors"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"

	quorate "example.com/quorate/sdks/go"
	"example.com/quorate/sdks/go/quoratetest"
	pb "example.com/quorate/sdks/go/quoratev1"
)

func TestAdministration(t *testing.T) {
	f := setUp(t)
	c, ctx := f.client, f.ctx
	missing := f.fails(errorOf(c.Topic(ctx, f.name)), quorate.ErrTopicNotFound)
	f.equal(missing.Retryable(), false)
	f.fails(errorOf(c.CreateTopic(ctx, "no spaces")), quorate.ErrInvalidName)
	f.equal(f.fails(errorOf(c.CreateTopic(ctx, "\xff")), quorate.ErrInvalidArgument).Executed, quorate.NotExecuted)

	f.topic(quorate.WithPartitions(2), quorate.WithRetention(time.Hour, 0))
	f.topic(quorate.WithPartitions(5))
	f.fails(errorOf(c.CreateTopic(ctx, f.name)), quorate.ErrTopicExists)
	f.fails(c.EnsureTopic(ctx, f.name, quorate.Keyed()), quorate.ErrTopicNotKeyed)
	topic := must(c.UpdateTopic(ctx, f.name, quorate.WithMaxMessageBytes(100)))
	f.equal([]any{topic.GetPartitions(), topic.MaxMessageBytes}, []any{uint32(2), uint64(100)})
	f.equal(topic.Retention.Age.AsDuration(), time.Hour)
	f.equal(slices.ContainsFunc(must(c.Topics(ctx)), func(t *pb.Topic) bool { return t.Name == f.name }), true)

	f.subscribe(quorate.WithFilter("size > 0"), quorate.WithAckDeadline(time.Minute))
	f.fails(c.EnsureSubscription(ctx, f.name, "other"), quorate.ErrSubscriptionExists)
	subscription := must(c.UpdateSubscription(ctx, f.name, quorate.WithFilter("")))
	f.equal([]any{subscription.Filter, subscription.AckDeadline.AsDuration()}, []any{"", time.Minute})
	f.equal(len(must(c.Subscriptions(ctx, f.name))), 1)
	f.publish(text("a"), text("b"))
	f.awaitBacklog(2)
	f.ok(c.SeekSubscription(ctx, f.name, quorate.Latest()))
	f.awaitBacklog(0)
	f.ok(c.DeleteSubscription(ctx, f.name))
	f.fails(errorOf(c.Subscription(ctx, f.name)), quorate.ErrSubscriptionNotFound)
}

func TestConnServesGeneratedClients(t *testing.T) {
	f := setUp(t)
	service := pb.NewClusterServiceClient(f.client.Conn())
	f.equal(len(must(service.GetStatus(f.ctx, &pb.GetStatusRequest{})).Nodes), 3)
	f.equal(len(must(must(service.WatchCluster(f.ctx, &pb.WatchClusterRequest{})).Recv()).Cluster.Nodes), 3)
	f.fails(errorOf(service.DrainNode(f.ctx, &pb.DrainNodeRequest{NodeId: 99})), quorate.ErrNodeNotFound)
}

func TestEndedContextsAndClosedClients(t *testing.T) {
	f := setUp(t)
	canceled, cancel := context.WithCancel(f.ctx)
	cancel()
	err := f.fails(errorOf(f.client.CreateTopic(canceled, f.name)), quorate.ErrCanceled)
	f.equal([]any{errors.Is(err, context.Canceled), err.Executed}, []any{true, quorate.NotExecuted})
	expired, cancel := context.WithTimeout(f.ctx, -1)
	defer cancel()
	f.equal(errors.Is(errorOf(f.client.Topics(expired)), context.DeadlineExceeded), true)
	f.client.Close()
	f.fails(errorOf(f.client.Topics(f.ctx)), quorate.ErrClientClosed)
}

// dialOnly lets a client reach one address. It dials no other.
func dialOnly(allowed string) quorate.Option {
	return quorate.WithDialOptions(grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
		if address != allowed {
			return nil, errors.New("blocked by the test")
		}
		return new(net.Dialer).DialContext(ctx, "tcp", address)
	}))
}

func TestConnectExplainsItsFailures(t *testing.T) {
	f, nowhere := setUp(t), dialOnly("")
	f.fails(errorOf(quorate.Connect(f.ctx, "broker", nowhere)), quorate.ErrInvalidSetting)
	exposedKey := errorOf(quorate.Connect(f.ctx, "broker.invalid:1", nowhere, quorate.WithKey("k")))
	f.fails(exposedKey, quorate.ErrInvalidSetting)
	f.fails(errorOf(quorate.Connect(f.ctx, cluster.Servers, quorate.WithKey("two words"))), quorate.ErrInvalidSetting)
	noFile := filepath.Join(t.TempDir(), "missing")
	f.fails(errorOf(quorate.Connect(f.ctx, cluster.Servers, quorate.WithCAFile(noFile))), quorate.ErrInvalidSetting)
	noKey := errorOf(quorate.Connect(f.ctx, cluster.Servers, quorate.WithKeyFile(noFile)))
	f.equal(errors.Is(noKey, os.ErrNotExist), true)
	var log logRecorder
	f.fails(errorOf(cluster.Connect(t, nowhere, log.option()).Topics(f.ctx)), quorate.ErrUnreachable)
	f.equal(strings.Contains(log.String(), "blocked by the test"), true)
}

func TestOneReachableNodeIsEnough(t *testing.T) {
	f := setUp(t, dialOnly(strings.Split(cluster.Servers, ",")[1]))
	f.topic(quorate.WithPartitions(3))
	f.subscribe(quorate.Ordered())
	f.publish(numbered(60, 12)...)
	f.equal(len(f.read(f.name)), 60)
	stop := f.consume(func(context.Context, *quorate.Delivery) error { return nil }, quorate.WithPrefetch(6, 1<<20))
	f.awaitBacklog(0)
	f.ok(stop())
}

func TestClosedClusterWithTLS(t *testing.T) {
	secure := quoratetest.Start(t, quoratetest.Secure())
	admin := setUpOn(t, secure)
	admin.topic()
	admin.subscribe()
	access := pb.NewAccessServiceClient(admin.client.Conn())
	newSecret := func(name string, roles ...string) *pb.CreateKeyResponse {
		key := must(access.CreateKey(admin.ctx, &pb.CreateKeyRequest{Name: name}))
		for _, role := range roles {
			grant := &pb.Grant{Caller: "key:" + name, Role: role, Pattern: "*"}
			must(access.GrantRole(admin.ctx, &pb.GrantRoleRequest{Grant: grant}))
		}
		return key
	}
	revoke := func(key *pb.CreateKeyResponse) {
		must(access.RevokeKey(admin.ctx, &pb.RevokeKeyRequest{Name: key.Key.Name, Fingerprint: key.Key.Fingerprint}))
	}
	as := func(t *testing.T, key quorate.Option) *fixture {
		return &fixture{t, admin.ctx, secure.Connect(t, key), admin.name}
	}
	ca := quorate.WithCAFile(secure.CAFile)

	t.Run("refusals", func(t *testing.T) {
		f := as(t, quorate.WithKey(newSecret("reader", "reader").Secret))
		f.fails(errorOf(quorate.Connect(f.ctx, secure.Servers, ca)), quorate.ErrUnauthenticated)
		wrongKey := quorate.WithKey("qk_wrong")
		f.fails(errorOf(quorate.Connect(f.ctx, secure.Servers, ca, wrongKey)), quorate.ErrUnauthenticated)
		wrongName := quorate.WithTLS(&tls.Config{ServerName: "other.invalid"})
		distrusted := f.fails(errorOf(quorate.Connect(f.ctx, secure.Servers, wrongName, ca)), quorate.ErrUnreachable)
		f.equal(strings.Contains(distrusted.Message, "x509"), true)
		denied := f.fails(errorOf(f.publisher().Publish(f.ctx, text("a"))), quorate.ErrPermissionDenied)
		f.equal(denied.Executed, quorate.NotExecuted)
		f.fails(f.client.Serve(f.ctx, "echo", nil), quorate.ErrPermissionDenied)
		f.fails(f.client.Consume(f.ctx, f.name, nil), quorate.ErrPermissionDenied)
	})

	t.Run("the publisher's id", func(t *testing.T) {
		f := as(t, quorate.WithKey(newSecret("shop", "admin").Secret))
		f.name += "ids"
		f.topic()
		f.subscribe()
		f.publish(text("a"), text("b"))
		ids := make(chan string, 2)
		f.consume(func(_ context.Context, d *quorate.Delivery) error {
			ids <- d.PublisherID
			return nil
		})
		f.equal(next(f, ids)+next(f, ids)+f.read(f.name)[1].PublisherID, "key:shopkey:shopkey:shop")
	})

	t.Run("a replaced key file", func(t *testing.T) {
		admin := &fixture{t, admin.ctx, admin.client, admin.name}
		old, path := newSecret("app", "publisher", "subscriber"), filepath.Join(t.TempDir(), "key")
		admin.ok(os.WriteFile(path, []byte(old.Secret+"\n"), 0o600))
		f := as(t, quorate.WithKeyFile(path))
		stop := f.consume(func(context.Context, *quorate.Delivery) error { return nil })
		p := f.publisher()
		must(p.Publish(f.ctx, text("a")))
		f.ok(os.WriteFile(path, []byte(newSecret("app").Secret), 0o600))
		revoke(old)
		f.equal(must(pb.NewAccessServiceClient(f.client.Conn()).WhoAmI(f.ctx, &pb.WhoAmIRequest{})).Caller, "key:app")
		must(p.Publish(f.ctx, text("b")))
		admin.awaitBacklog(0)
		f.ok(stop())
		f.equal(dataOf(admin.read(f.name)), "a b")
	})

	t.Run("a token source", func(t *testing.T) {
		old := newSecret("job", "reader")
		var current, afterNextCall atomic.Pointer[string]
		current.Store(&old.Secret)
		f := as(t, quorate.WithTokenSource(func(context.Context) (string, error) {
			if fresh := afterNextCall.Load(); fresh != nil {
				return *current.Swap(fresh), nil
			}
			return *current.Load(), nil
		}))
		fresh := newSecret("job")
		revoke(old)
		afterNextCall.Store(&fresh.Secret)
		f.equal(must(f.client.Topic(f.ctx, f.name)).Name, f.name)
	})

	t.Run("the environment", func(t *testing.T) {
		for _, entry := range secure.Env() {
			name, value, _ := strings.Cut(entry, "=")
			t.Setenv(name, value)
		}
		client := must(quorate.ConnectFromEnv(admin.ctx))
		defer client.Close()
		caller := must(pb.NewAccessServiceClient(client.Conn()).WhoAmI(admin.ctx, &pb.WhoAmIRequest{})).Caller
		if caller != "key:admin" {
			t.Errorf("the caller is %q", caller)
		}
	})
}
