package quorate_test

import (
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/descriptorpb"

	quorate "example.com/quorate/sdks/go"
	pb "example.com/quorate/sdks/go/quoratev1"
)

// bookTopic creates the test's topic, which enforces a JSON Schema.
func (f *fixture) bookTopic() {
	const schema = `{"type": "object", "properties": {"pages": {"type": "integer"}, "title": {"type": "string"}}}`
	f.topic()
	must(f.client.PutSchema(f.ctx, f.name, quorate.SchemaJSON, schema))
	must(f.client.SetTopicSchema(f.ctx, f.name, f.name))
}

func bookWith(pages any) string { return fmt.Sprintf(`{"pages":%v}`, pages) }

func (f *fixture) violates(err error, field string) {
	f.Helper()
	failure := f.fails(err, quorate.ErrSchemaViolation)
	if failure.Executed != quorate.NotExecuted || !strings.Contains(failure.Message, field) {
		f.Fatalf("got %v, want a refusal that names %s", err, field)
	}
}

func TestASchemaIsRevisedEnforcedAndDeleted(t *testing.T) {
	f := setUp(t)
	c, ctx, name := f.client, f.ctx, f.name
	old := `{"type": "record", "name": "Book", "fields": [{"name": "pages", "type": "int"}]}`
	revised := strings.Replace(old, "int", "string", 1)
	f.equal(must(c.CheckSchema(ctx, name, quorate.SchemaAvro, old)), true)
	f.fails(errorOf(c.Schema(ctx, name)), quorate.ErrResourceNotFound)
	first := must(c.PutSchema(ctx, name, quorate.SchemaAvro, old))
	f.equal(must(c.PutSchema(ctx, name, quorate.SchemaAvro, old)).Changed, false)
	f.fails(errorOf(c.PutSchema(ctx, name, quorate.SchemaAvro, revised)), quorate.ErrSchemaIncompatible)
	must(c.PutSchema(ctx, name, quorate.SchemaAvro, revised, quorate.ForceSchemaChange()))
	f.fails(c.DeleteSchemaRevision(ctx, name, ""), quorate.ErrInvalidArgument)
	f.ok(c.DeleteSchemaRevision(ctx, name, first.RevisionId))
	f.equal(must(c.Schema(ctx, name)).Revisions[0].Definition, revised)
	f.equal(slices.ContainsFunc(must(c.Schemas(ctx)), func(s *pb.Schema) bool { return s.Name == name }), true)

	f.topic()
	f.equal(must(c.SetTopicSchema(ctx, name, name, quorate.WithRegistryHeader())).RegistryHeader, true)
	must(c.SetTopicSchema(ctx, name, name, quorate.WithSchemaEncoding(pb.SchemaEncoding_SCHEMA_ENCODING_JSON)))
	f.equal(must(c.Topic(ctx, name)).Schema.Enforced, true)
	p := f.publisher()
	must(p.Publish(ctx, text(bookWith(`"many"`))))
	f.violates(errorOf(p.Publish(ctx, text(bookWith(1)))), "pages")
	f.fails(c.DeleteSchema(ctx, name), quorate.ErrResourceUnusable)
	f.ok(c.DeleteSchema(ctx, name, quorate.ForceSchemaChange()))
	f.fails(errorOf(p.Publish(ctx, text("anything"))), quorate.ErrResourceUnusable)
	f.ok(c.RemoveTopicSchema(ctx, name))
	must(p.Publish(ctx, text("anything")))
}

func TestAProtobufSchemaImportsAFileAndNamesItsMessage(t *testing.T) {
	f := setUp(t)
	c, ctx, name := f.client, f.ctx, f.name
	const definition = `syntax = "proto3"; package shop; import "customer.proto";
		message Refund { int32 cents = 1; } message Order { Customer customer = 1; }`
	imports := must(proto.Marshal(&descriptorpb.FileDescriptorSet{File: []*descriptorpb.FileDescriptorProto{{
		Name: proto.String("customer.proto"), Package: proto.String("shop"), Syntax: proto.String("proto3"),
		MessageType: []*descriptorpb.DescriptorProto{{Name: proto.String("Customer")}},
	}}}))
	f.fails(errorOf(c.PutSchema(ctx, name, quorate.SchemaProtobuf, definition)), quorate.ErrInvalidArgument)
	must(c.PutSchema(ctx, name, quorate.SchemaProtobuf, definition,
		quorate.WithDescriptorSet(imports), quorate.WithMessageName("shop.Order")))
	revision := must(c.Schema(ctx, name)).Revisions[0]
	f.equal([]any{revision.DescriptorSet, revision.MessageName}, []any{imports, "shop.Order"})

	f.topic()
	must(c.SetTopicSchema(ctx, name, name, quorate.WithSchemaEncoding(pb.SchemaEncoding_SCHEMA_ENCODING_JSON)))
	p := f.publisher()
	must(p.Publish(ctx, text(`{"customer":{}}`)))
	f.fails(errorOf(p.Publish(ctx, text(`{"customer":1}`))), quorate.ErrSchemaViolation)
}

func TestAGeneratedTypeIsASchema(t *testing.T) {
	f := setUp(t)
	c, ctx, name, option := f.client, f.ctx, f.name, quorate.WithMessageType(&pb.SchemaRevision{})
	f.fails(errorOf(c.PutSchema(ctx, name, quorate.SchemaProtobuf, "message A {}", option)), quorate.ErrInvalidArgument)
	noType := quorate.WithMessageType(nil)
	f.fails(errorOf(c.PutSchema(ctx, name, quorate.SchemaProtobuf, "", noType)), quorate.ErrInvalidArgument)
	must(c.PutSchema(ctx, name, quorate.SchemaProtobuf, "", option))
	f.equal(must(c.CheckSchema(ctx, name, quorate.SchemaProtobuf, "", option)), false)

	f.topic()
	must(c.SetTopicSchema(ctx, name, name, quorate.WithSchemaEncoding(pb.SchemaEncoding_SCHEMA_ENCODING_JSON)))
	p := f.publisher()
	must(p.Publish(ctx, text(`{"createTime":"2020-01-01T00:00:00Z"}`)))
	f.fails(errorOf(p.Publish(ctx, text(`{"createTime":true}`))), quorate.ErrSchemaViolation)
}

func TestBackwardCompatibilityLetsAnEnumGrow(t *testing.T) {
	f := setUp(t)
	c, ctx, name := f.client, f.ctx, f.name
	const two, three, four = `{"enum": ["a", "b"]}`, `{"enum": ["a", "b", "c"]}`, `{"enum": ["a", "b", "c", "d"]}`
	must(c.PutSchema(ctx, name, quorate.SchemaJSON, two))
	f.fails(errorOf(c.PutSchema(ctx, name, quorate.SchemaJSON, three)), quorate.ErrSchemaIncompatible)
	must(c.PutSchema(ctx, name, quorate.SchemaJSON, three, quorate.WithCompatibility(quorate.CompatibilityBackward)))
	must(c.PutSchema(ctx, name, quorate.SchemaJSON, four))
	f.equal(must(c.Schema(ctx, name)).Compatibility, quorate.CompatibilityBackward)
	f.fails(errorOf(c.PutSchema(ctx, name, quorate.SchemaJSON, `{"enum": ["a"]}`)), quorate.ErrSchemaIncompatible)
}

func TestASchemaViolationFailsAlone(t *testing.T) {
	for _, size := range []int{1, 7, 1000} {
		for _, hasIDs := range []bool{false, true} {
			for _, pauses := range []bool{false, true} {
				t.Run(fmt.Sprintf("batch=%d,ids=%t,pauses=%t", size, hasIDs, pauses), func(t *testing.T) {
					checkViolations(setUp(t), size, hasIDs, pauses)
				})
			}
		}
	}
}

func checkViolations(f *fixture, batchSize int, hasIDs, pauses bool) {
	f.bookTopic()
	options := []quorate.PublisherOption{quorate.WithBatchSize(batchSize, 1<<20)}
	if pauses {
		options = append(options, quorate.PauseKeysOnFailure())
	}
	p, messages := f.publisher(options...), numbered(40, 4)
	// A refusal lists the messages with one fault, so the second fault is found in a batch that is already shorter.
	wrongFields := map[int]string{12: "pages", 13: "pages", 18: "title", 39: "pages"}
	receipts, errs := make([]*quorate.Receipt, len(messages)), make([]error, len(messages))
	for i, message := range messages {
		if message.Data = []byte(bookWith(i)); wrongFields[i] != "" {
			message.Data = fmt.Appendf(nil, `{%q:true}`, wrongFields[i])
		}
		if hasIDs {
			message.DeduplicationID = fmt.Sprint(i)
		}
		receipts[i], errs[i] = p.Send(f.ctx, message)
	}
	f.fails(p.Flush(f.ctx), quorate.ErrSchemaViolation)
	var want []string
	hasFailed := map[string]bool{}
	for i, err := range errs {
		var published quorate.Published
		if err == nil {
			published, err = receipts[i].Wait(f.ctx)
		}
		switch key := messages[i].OrderingKey; {
		case wrongFields[i] != "":
			f.violates(err, wrongFields[i])
			hasFailed[key] = true
		case (pauses || err != nil) && hasFailed[key]: // Without the option, only buffered messages fail.
			f.fails(err, quorate.ErrKeyPaused)
		default:
			f.ok(err)
			f.equal(published.Offset, uint64(len(want)))
			want = append(want, bookWith(i))
		}
	}
	f.equal(dataOf(f.read(f.name)), strings.Join(want, " "))
	f.equal(must(p.Publish(f.ctx, text(bookWith(0)))).Offset, uint64(len(want)))
}

func TestMoreSchemaViolationsThanOneRefusalLists(t *testing.T) {
	f := setUp(t)
	f.bookTopic()
	p := f.publisher(quorate.WithBatchSize(1000, 1<<20))
	var want []string
	for i := range 1500 {
		want = append(want, bookWith(i))
		must(p.Send(f.ctx, text(bookWith(i))))
		must(p.Send(f.ctx, text(bookWith(true))))
	}
	f.violates(p.Flush(f.ctx), "pages")
	f.equal(dataOf(f.read(f.name)), strings.Join(want, " "))
}

func TestALostResponseAfterASchemaViolationStoresNothingTwice(t *testing.T) {
	var wasLost atomic.Bool
	f := setUp(t, interceptBatches(nil, func(response *pb.PublishStreamResponse) error {
		if response.GetAppended() != nil && !wasLost.Swap(true) {
			return status.Error(codes.Unavailable, "dropped by the test")
		}
		return nil
	}))
	f.bookTopic()
	p := f.publisher()
	must(p.Send(f.ctx, text(bookWith(true))))
	valid := must(p.Send(f.ctx, text(bookWith(1))))
	f.violates(p.Flush(f.ctx), "pages")
	f.equal(must(valid.Wait(f.ctx)).Duplicate, true)
	f.equal(dataOf(f.read(f.name)), bookWith(1))
}

func TestASchemaViolationFailsItsWholeTransaction(t *testing.T) {
	f := setUp(t)
	f.bookTopic()
	refused, accepted := f.client.NewTransaction(), f.client.NewTransaction()
	refused.Publish(f.name, text(bookWith(1)))
	refused.Publish(f.name, text(bookWith(true)))
	f.violates(errorOf(refused.Commit(f.ctx)), "pages")
	accepted.Publish(f.name, text(bookWith(2)))
	must(accepted.Commit(f.ctx))
	f.equal(dataOf(f.read(f.name)), bookWith(2))
}
