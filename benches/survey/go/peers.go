package main

// NATS and etcd. Their clients connect to the leader, as Quorate's SDKs do.

import (
	"context"
	"errors"
	"log"
	"strconv"
	"strings"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
	etcd "go.etcd.io/etcd/client/v3"
)

const (
	// NATS's client has so many messages in flight, but no more bytes than its server buffers for a connection.
	natsWindow      = 1000
	natsWindowBytes = 32 << 20
	// etcd's limits for one transaction.
	etcdBatchKeys  = 128
	etcdBatchBytes = 1 << 20
)

func window() int { return min(natsWindow, natsWindowBytes/size) }

func connectNATS(server string) jetstream.JetStream {
	failed := func(_ jetstream.JetStream, _ *nats.Msg, err error) { log.Fatal(err) }
	return must(jetstream.New(must(nats.Connect(server)),
		jetstream.WithPublishAsyncMaxPending(window()), jetstream.WithPublishAsyncErrHandler(failed)))
}

// atStreamLeader runs create, which makes the stream, and connects to the stream's leader.
func atStreamLeader(stream string, create func(context.Context, jetstream.JetStream) error) jetstream.JetStream {
	first := connectNATS(servers[0])
	eventually(func() error {
		attempt, cancel := context.WithTimeout(ctx, time.Second)
		defer cancel()
		return create(attempt, first)
	})
	leader := must(first.Stream(ctx, stream)).CachedInfo().Cluster.Leader
	return connectNATS(servers[must(strconv.Atoi(strings.TrimPrefix(leader, "n")))-1])
}

type natsTopic struct {
	js               jetstream.JetStream
	consumer, reader jetstream.Consumer
}

func newNATSTopic() *natsTopic {
	return &natsTopic{js: atStreamLeader(name, func(attempt context.Context, js jetstream.JetStream) error {
		_, err := js.CreateStream(attempt, jetstream.StreamConfig{Name: name, Subjects: []string{name}, Replicas: 3})
		return err
	})}
}

func (t *natsTopic) publish(number int) { must(t.js.Publish(ctx, name, payload(number))) }

func (t *natsTopic) send() {
	for number := 1; number < count; number++ {
		must(t.js.PublishAsync(name, payload(number), jetstream.WithStallWait(time.Minute)))
	}
	<-t.js.PublishAsyncComplete()
}

// fill also creates the reader, because NATS can lose a pull request that follows the creation at once.
func (t *natsTopic) fill() {
	config := jetstream.ConsumerConfig{
		AckPolicy: jetstream.AckNonePolicy, Replicas: 1, MemoryStorage: true, InactiveThreshold: time.Minute,
	}
	t.reader = must(t.js.CreateConsumer(ctx, name, config))
	t.publish(0)
	t.send()
}

func (t *natsTopic) stored() int { return int(must(t.js.Stream(ctx, name)).CachedInfo().State.Msgs) }

func (t *natsTopic) subscribe() {
	t.consumer = must(t.js.CreateConsumer(ctx, name, jetstream.ConsumerConfig{Durable: name, MaxAckPending: window()}))
}

// consume has only its last acknowledgement confirmed.
func (t *natsTopic) consume(all *tally) {
	messages := must(t.consumer.Messages(jetstream.PullMaxMessages(window())))
	for {
		message := must(messages.Next())
		if all.take(message.Data()); all.Err() != nil {
			check(message.DoubleAck(ctx))
			return
		}
		check(message.Ack())
	}
}

func (t *natsTopic) read(all *tally) {
	for messages := must(t.reader.Messages(jetstream.PullMaxMessages(window()))); all.Err() == nil; {
		all.take(must(messages.Next()).Data())
	}
}

func natsRequest() {
	replier, caller := must(nats.Connect(servers[0])), must(nats.Connect(servers[0]))
	must(replier.Subscribe(name, func(request *nats.Msg) { check(request.Respond(request.Data)) }))
	check(replier.Flush())
	repeat(func(number int) {
		expect("a reply", numberOf(must(caller.Request(name, payload(number), time.Minute)).Data), number)
	})
}

// A natsStore is only put to and read. Any replica answers its gets, so they aren't linearizable.
type natsStore struct {
	store
	bucket jetstream.KeyValue
}

func newNATSStore() store {
	js := atStreamLeader("KV_"+name, func(attempt context.Context, js jetstream.JetStream) error {
		_, err := js.CreateKeyValue(attempt, jetstream.KeyValueConfig{Bucket: name, Replicas: 3})
		return err
	})
	return natsStore{bucket: must(js.KeyValue(ctx, name))}
}

func (s natsStore) put(number int) { must(s.bucket.Put(ctx, key(number), payload(number))) }

func (s natsStore) get(number int) []byte {
	for {
		// A replica may not have the key yet.
		if entry, err := s.bucket.Get(ctx, key(number)); !errors.Is(err, jetstream.ErrKeyNotFound) {
			return must(entry, err).Value()
		}
	}
}

func (s natsStore) fill() {
	for number := range count {
		s.put(number)
	}
}

// An etcdStore has the keys that begin with its name.
type etcdStore struct {
	client        *etcd.Client
	firstRevision int64
}

func newEtcdStore() store {
	var s etcdStore
	eventually(func() error {
		for _, server := range servers {
			client := must(etcd.New(etcd.Config{Endpoints: []string{server}}))
			if status := must(client.Status(ctx, server)); status.Leader == status.Header.MemberId {
				s = etcdStore{client, status.Header.Revision + 1}
				return nil
			}
		}
		return errors.New("etcd has no leader")
	})
	return s
}

func (s etcdStore) put(number int) {
	must(s.client.Put(ctx, name+key(number), string(payload(number))))
}
func (s etcdStore) get(number int) []byte {
	return must(s.client.Get(ctx, name+key(number))).Kvs[0].Value
}

func (s etcdStore) fill() {
	inBatches(0, min(etcdBatchKeys, etcdBatchBytes/size), func(number int) etcd.Op {
		return etcd.OpPut(name+key(number), string(payload(number)))
	}, func(puts []etcd.Op) { must(s.client.Txn(ctx).Then(puts...).Commit()) })
}

func (s etcdStore) list(prefix string, each func([]byte)) {
	for _, entry := range must(s.client.Get(ctx, name+prefix, etcd.WithPrefix())).Kvs {
		each(entry.Value)
	}
}

func (s etcdStore) watch(each func([]byte) bool) {
	for response := range s.client.Watch(ctx, name, etcd.WithPrefix(), etcd.WithRev(s.firstRevision)) {
		check(response.Err())
		for _, event := range response.Events {
			if !each(event.Kv.Value) {
				return
			}
		}
	}
}
