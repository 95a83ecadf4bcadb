package main

import (
	"context"
	"log/slog"
	"os"
	"path/filepath"
	"strconv"
	"sync/atomic"
	"time"

	quorate "example.com/quorate/sdks/go"
	pb "example.com/quorate/sdks/go/quoratev1"
)

const orderSchema = `{"type": "object", "required": ["n", "items", "total"], "properties": {
	"n": {"type": "string"}, "total": {"type": "integer"}, "note": {"type": "string"},
	"items": {"type": "array", "items": {"type": "object", "required": ["sku", "cents"], "properties": {
		"sku": {"type": "string"}, "cents": {"type": "integer", "minimum": 0}}}}}}`

// connect returns a client that doesn't log, because some loads fail each message.
func connect() *quorate.Client {
	return must(quorate.ConnectFromEnv(ctx, quorate.WithLogger(slog.New(slog.DiscardHandler))))
}

// An sdkTopic has these settings, which are off by default:
//
//	keys=N        the messages have so many ordering keys
//	window=N      so many messages are in flight, instead of the SDK's default
//	ids=1         each message has a deduplication id
//	priorities=1  the messages have all priorities
//	delayed=1     each message has a delivery time, a millisecond ahead
//	sign=1        the publisher signs; with encrypt=1, it encrypts
//	schema=1      the topic enforces a JSON Schema
//	tier=1        fill moves all messages to the tier
//	ordered=1     the subscription is ordered
//	filter=1      the subscription has a filter that reads the last field, and takes every message
type sdkTopic struct {
	*quorate.Client
	publisher                            *quorate.Publisher
	keys                                 int
	hasIDs, hasPriorities, hasDeliveryAt bool
}

func newSDKTopic() *sdkTopic {
	t := &sdkTopic{Client: connect(), keys: setting("keys"), hasIDs: setting("ids") != 0}
	t.hasPriorities, t.hasDeliveryAt = setting("priorities") != 0, setting("delayed") != 0
	must(t.CreateTopic(ctx, name))
	if setting("schema") != 0 {
		must(t.PutSchema(ctx, name, pb.SchemaType_SCHEMA_TYPE_JSON_SCHEMA, orderSchema))
		must(t.SetTopicSchema(ctx, name, name))
	}
	var options []quorate.PublisherOption
	if window := setting("window"); window != 0 {
		// The buffer counts 128 bytes more for each message.
		options = append(options, quorate.WithBufferBytes(int64(window*(size+128))))
	}
	if signs := setting("sign") != 0; signs || setting("encrypt") != 0 {
		options = append(options, quorate.WithSealer(quorate.Sealer{Keys: newKeyring(signs), SignOnly: signs}))
	}
	t.publisher = must(t.NewPublisher(ctx, name, options...))
	return t
}

// newKeyring leaves its file in the directory that the survey deletes.
func newKeyring(hasSigner bool) *quorate.Keyring {
	arguments := []string{"keyring", "create", filepath.Join(os.TempDir(), name+".json")}
	if hasSigner {
		arguments = append(arguments, "--signer", "survey")
	}
	runCLI(nil, nil, arguments...)
	return must(quorate.OpenKeyring(arguments[2]))
}

func (t *sdkTopic) message(number int) quorate.Message {
	message := quorate.Message{Data: payload(number)}
	if t.keys != 0 {
		message.OrderingKey = key(number % t.keys)
	}
	if t.hasIDs {
		// Like a UUID, the id has no order.
		message.DeduplicationID = strconv.FormatUint(uint64(number)*0x9e3779b97f4a7c15, 16) + name
	}
	if t.hasPriorities {
		message.Priority = number % 10
	}
	if t.hasDeliveryAt {
		message.DeliverAt = time.Now().Add(time.Millisecond)
	}
	return message
}

func (t *sdkTopic) publish(number int) { must(t.publisher.Publish(ctx, t.message(number))) }

func (t *sdkTopic) send() {
	for number := 1; number < count; number++ {
		must(t.publisher.Send(ctx, t.message(number)))
	}
	check(t.publisher.Flush(ctx))
}

func (t *sdkTopic) fill() {
	t.publish(0)
	t.send()
	if setting("tier") != 0 {
		must(t.UpdateTopic(ctx, name, quorate.WithLocalRetention(time.Millisecond, 0)))
		for partition(t.Client, name).GetCleanup().GetTier().GetLocalStartOffset() < uint64(count) {
			time.Sleep(50 * time.Millisecond)
		}
	}
}

func partition(client *quorate.Client, topic string) *pb.PartitionStatus {
	return must(client.Topic(ctx, topic)).PartitionStatus[0]
}

func (t *sdkTopic) stored() int { return int(partition(t.Client, name).EndOffset) }

func (t *sdkTopic) subscribeWith(options ...quorate.SubscriptionOption) {
	options = append(options, quorate.StartingAt(quorate.Earliest()))
	if setting("ordered") == 0 {
		options = append(options, quorate.Unordered())
	}
	must(t.CreateSubscription(ctx, name, name, options...))
}

func (t *sdkTopic) subscribe() {
	if setting("filter") == 0 {
		t.subscribeWith()
	}
}

func (t *sdkTopic) consume(all *tally) {
	// The broker may evaluate a filter as soon as it exists, so its creation is part of the measurement.
	if setting("filter") != 0 {
		t.subscribeWith(quorate.WithFilter("json.total > 0"))
	}
	var options []quorate.HandlerOption
	if window := setting("window"); window != 0 {
		options = append(options, quorate.WithPrefetch(window, 64<<20))
	}
	isOrdered, handled := setting("ordered") != 0 && t.keys != 0, make([]atomic.Int64, t.keys)
	check(t.Consume(all, name, func(_ context.Context, delivery *quorate.Delivery) error {
		if number := all.take(delivery.Data); isOrdered {
			expect("a key's next message", number/t.keys, int(handled[number%t.keys].Add(1)-1))
		}
		return nil
	}, options...))
}

func (t *sdkTopic) read(all *tally) { readTopic(t.Client, name, all) }

func readTopic(client *quorate.Client, topic string, all *tally) {
	for message, err := range must(client.NewReader(ctx, topic, quorate.StopAtEnd())).Messages(ctx) {
		if all.take(must(message, err).Data); all.Err() != nil {
			return
		}
	}
}

type sdkStore struct {
	client *quorate.Client
	values *quorate.Store
}

func newSDKStore() sdkStore {
	client := connect()
	must(client.CreateStore(ctx, name))
	return sdkStore{client, client.Store(name)}
}

func (s sdkStore) put(number int)        { must(s.values.Put(ctx, key(number), payload(number))) }
func (s sdkStore) get(number int) []byte { return must(s.values.Get(ctx, key(number))).Value }

func (s sdkStore) fill() {
	(&sdkTopic{Client: s.client, publisher: must(s.client.NewPublisher(ctx, name)), keys: count}).fill()
}

func (s sdkStore) list(prefix string, each func([]byte)) {
	for entry, err := range s.values.List(ctx, prefix) {
		each(must(entry, err).Value)
	}
}

func (s sdkStore) watch(each func([]byte) bool) {
	for change, err := range s.values.Watch(ctx, "") {
		if must(change, err).Kind == quorate.ChangePut && !each(change.Value) {
			return
		}
	}
}
