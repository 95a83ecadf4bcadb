package quorate

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"iter"
	"slices"
	"time"

	pb "example.com/quorate/sdks/go/quoratev1"
)

// listPageEntries is the largest page that the broker allows.
const listPageEntries = 1000

// Store is a key-value store: a topic that is keyed and compacted. Gets, puts and deletes are linearizable. Calls for
// another kind of topic fail with [ErrTopicNotKeyed]. A Store is safe for concurrent use, and concurrent
// operations of one client share calls.
type Store struct {
	client *Client
	name   string
}

// Entry is a key with its value.
type Entry struct {
	Key        string  // Text of 1 to 1,024 bytes.
	Value      []byte  // May be empty.
	Revision   Version // The id of the message that set the value, or NoVersion if the key has none.
	UpdateTime time.Time
}

func entryOf(wire *pb.KeyValue) Entry {
	return Entry{wire.GetKey(), wire.GetValue(), Version(wire.GetRevision()), timeOf(wire.GetUpdateTime())}
}

// CreateStore creates a key-value store. Its number of partitions is fixed. It fails with [ErrTopicExists] if there is
// a topic of this name.
func (c *Client) CreateStore(ctx context.Context, name string, options ...TopicOption) (*pb.Topic, error) {
	compacted := TopicOption{"compaction", func(t *pb.Topic) { t.Compaction = cmp.Or(t.Compaction, &pb.Compaction{}) }}
	return c.CreateTopic(ctx, name, append(slices.Clip(options), Keyed(), compacted)...)
}

// EnsureStore creates a key-value store unless it exists. An existing store keeps its settings. A topic that isn't
// keyed and compacted gives [ErrTopicNotKeyed].
func (c *Client) EnsureStore(ctx context.Context, name string, options ...TopicOption) error {
	topic, err := findOrCreate(ctx, c, ErrTopicNotFound, ErrTopicExists,
		func(ctx context.Context) (*pb.Topic, error) { return c.Topic(ctx, name) },
		func(ctx context.Context) (*pb.Topic, error) { return c.CreateStore(ctx, name, options...) })
	if err == nil && (!topic.GetKeyed() || topic.GetCompaction() == nil) {
		return newError(ErrTopicNotKeyed, "topic %q exists, and isn't a key-value store", name)
	}
	return err
}

// Store returns the key-value store of this name. It sends nothing.
func (c *Client) Store(name string) *Store { return &Store{c, name} }

// run runs an operation with retries. Its first attempt goes to the key's leader, and shares a call with others.
func (s *Store) run(ctx context.Context, key string, operation *pb.ValueOperation) (*pb.ValueResult, error) {
	var shared *pb.ValueResult
	conn := s.client.connForKey(s.name, key)
	defer s.client.values.inProgress.Add(-1)
	if s.client.values.inProgress.Add(1) > 1 {
		conn.firstAttempt = func(ctx context.Context, to *node) (bool, *Error) {
			answer := s.client.callInBatch(ctx, to, operation)
			shared = answer.result
			return answer != valueAnswer{}, answer.err
		}
	}
	service, alone := pb.NewKeyValueServiceClient(conn), &pb.ValueResult{}
	var err error
	switch request := operation.Request.(type) {
	case *pb.ValueOperation_Get:
		outcome := &pb.ValueResult_Get{}
		outcome.Get, err = service.GetValue(ctx, request.Get)
		alone.Outcome = outcome
	case *pb.ValueOperation_Put:
		outcome := &pb.ValueResult_Put{}
		outcome.Put, err = service.PutValue(ctx, request.Put)
		alone.Outcome = outcome
	case *pb.ValueOperation_Delete:
		_, err = service.DeleteValue(ctx, request.Delete)
	}
	return cmp.Or(shared, alone), certainIfMismatch(err)
}

// Get returns a key's entry. If the key has no value, it fails with [ErrValueNotFound], and the entry has the revision
// [NoVersion], as [Store.PutIf] expects for such a key.
func (s *Store) Get(ctx context.Context, key string) (Entry, error) {
	request := &pb.GetValueRequest{Store: s.name, Key: key}
	result, err := s.run(ctx, key, &pb.ValueOperation{Request: &pb.ValueOperation_Get{Get: request}})
	if errors.Is(err, ErrValueNotFound) {
		return Entry{Key: key, Revision: NoVersion}, err
	}
	return entryOf(result.GetGet().GetEntry()), err
}

// Put sets a key's value, and returns its new revision. Retries never put twice.
func (s *Store) Put(ctx context.Context, key string, value []byte) (Version, error) {
	return s.PutIf(ctx, key, value, AnyVersion)
}

// PutIf is compare-and-set: it is [Store.Put] if the key has the expected revision. A key without a value has
// [NoVersion]. Otherwise it fails with [ErrVersionMismatch], and the error's Metadata["version"] is the key's revision.
func (s *Store) PutIf(ctx context.Context, key string, value []byte, expected Version) (Version, error) {
	if expected == "" {
		return "", emptyRevision()
	}
	request := &pb.PutValueRequest{
		Store: s.name, Key: key, Value: value, ExpectedRevision: string(expected), RequestId: rand.Text(),
	}
	result, err := s.run(ctx, key, &pb.ValueOperation{Request: &pb.ValueOperation_Put{Put: request}})
	return Version(result.GetPut().GetRevision()), err
}

// Delete removes a key's value, and succeeds also if it has none. Retries never delete twice.
func (s *Store) Delete(ctx context.Context, key string) error {
	return s.DeleteIf(ctx, key, AnyVersion)
}

// DeleteIf is [Store.Delete] if the key has the expected revision. Otherwise it fails as [Store.PutIf] does.
func (s *Store) DeleteIf(ctx context.Context, key string, expected Version) error {
	if expected == "" {
		return emptyRevision()
	}
	request := &pb.DeleteValueRequest{Store: s.name, Key: key, ExpectedRevision: string(expected), RequestId: rand.Text()}
	_, err := s.run(ctx, key, &pb.ValueOperation{Request: &pb.ValueOperation_Delete{Delete: request}})
	return err
}

// emptyRevision refuses the zero Version, which the broker would take for no condition.
func emptyRevision() *Error {
	return newError(ErrInvalidSetting, "the expected revision is empty; it must be a revision, NoVersion or AnyVersion")
}

// List iterates over the entries whose keys begin with prefix, unsorted. It fetches a page at a time. Each key appears
// once, unless a leader changes in a cluster with encrypted directories. An error is the last item.
func (s *Store) List(ctx context.Context, prefix string) iter.Seq2[Entry, error] {
	return s.list(ctx, prefix, listOptions{})
}

// ListKeys is [Store.List] without the values.
func (s *Store) ListKeys(ctx context.Context, prefix string) iter.Seq2[Entry, error] {
	return s.list(ctx, prefix, listOptions{keysOnly: true})
}

// ListByRevision is like [Store.List], but the entries come by partition, and in each the oldest revision comes first.
// It reads the store's whole log, and a key that is put meanwhile may appear again.
func (s *Store) ListByRevision(ctx context.Context, prefix string) iter.Seq2[Entry, error] {
	return s.list(ctx, prefix, listOptions{byRevision: true})
}

type listOptions struct {
	keysOnly   bool
	byRevision bool
}

func (s *Store) list(ctx context.Context, prefix string, options listOptions) iter.Seq2[Entry, error] {
	return func(yield func(Entry, error) bool) {
		service := pb.NewKeyValueServiceClient(s.client.Conn())
		request := &pb.ListValuesRequest{
			Store:      s.name,
			Prefix:     prefix,
			PageSize:   listPageEntries,
			KeysOnly:   options.keysOnly,
			ByRevision: options.byRevision,
		}
		for {
			page, err := service.ListValues(ctx, request)
			if err != nil {
				yield(Entry{}, err)
				return
			}
			for _, wire := range page.Entries {
				if !yield(entryOf(wire), nil) {
					return
				}
			}
			if request.PageToken = page.NextPageToken; request.PageToken == "" {
				return
			}
		}
	}
}
