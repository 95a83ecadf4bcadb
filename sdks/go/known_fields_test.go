package quorate_test

import (
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	reflection "google.golang.org/grpc/reflection/grpc_reflection_v1"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/descriptorpb"

	quorate "example.com/quorate/sdks/go"
	"example.com/quorate/sdks/go/bus"
	pb "example.com/quorate/sdks/go/quoratev1"
)

// olderNodes removes some fields from the nodes' reflection. That first fails with each of failures.
func olderNodes(failures ...codes.Code) quorate.Option {
	unknown := []string{"queue", "bytes", "max_deliveries_per_second", "weight", "pauses", "schemas", "unhandled",
		"descriptor_set", "message_name", "compatibility", "start_time"}
	var answers atomic.Int64
	return afterResponses(func(response any) error {
		answer, ok := response.(*reflection.ServerReflectionResponse)
		if !ok {
			return nil
		}
		if nth := int(answers.Add(1)); nth <= len(failures) {
			return status.Error(failures[nth-1], "refused by the test")
		}
		files := answer.GetFileDescriptorResponse().GetFileDescriptorProto()
		for i := range files {
			var file descriptorpb.FileDescriptorProto
			if err := proto.Unmarshal(files[i], &file); err != nil {
				return err
			}
			for _, outer := range file.MessageType {
				for _, message := range append(slices.Clip(outer.NestedType), outer) {
					message.Field = slices.DeleteFunc(message.Field, func(f *descriptorpb.FieldDescriptorProto) bool {
						return slices.Contains(unknown, f.GetName())
					})
				}
			}
			files[i] = must(proto.Marshal(&file))
		}
		return nil
	})
}

func TestASettingThatTheNodeWouldIgnoreFailsUnsent(t *testing.T) {
	var sent atomic.Int64
	f := setUp(t, olderNodes(), beforeCalls(func(request any) {
		if _, isMap := request.(*pb.GetClusterRequest); !isMap {
			sent.Add(1)
		}
	}))
	c, name := f.client, f.name
	refuses := func(field string, err error) {
		t.Helper()
		failure := f.fails(err, quorate.ErrNotYetSupported)
		f.equal([]any{failure.Metadata["field"], failure.Executed}, []any{field, quorate.NotExecuted})
	}
	route := &pb.Route{To: []*pb.RouteDestination{{Topic: "a"}, {Topic: "b", Weight: 2}}}
	quota := &pb.SetQuotaRequest{Quota: &pb.Quota{Schemas: proto.Uint64(1)}}
	const rate = "max_deliveries_per_second"
	refuses("queue", errorOf(c.CreateTopic(f.ctx, name, quorate.WithQueue(true))))
	refuses("queue", errorOf(c.UpdateTopic(f.ctx, name, quorate.WithQueue(false))))
	refuses("unhandled", errorOf(c.CreateTopic(f.ctx, name, quorate.WithUnhandled(quorate.UnhandledKeep))))
	refuses("unhandled", errorOf(c.UpdateTopic(f.ctx, name, quorate.WithUnhandled(quorate.UnhandledReport))))
	refuses("bytes", errorOf(c.UpdateTopic(f.ctx, name, quorate.WithRetention(0, 1<<20))))
	refuses(rate, errorOf(c.CreateSubscription(f.ctx, name, name, quorate.WithMaxDeliveriesPerSecond(5))))
	refuses(rate, errorOf(c.UpdateSubscription(f.ctx, name, quorate.WithMaxDeliveriesPerSecond(0))))
	refuses("pauses", errorOf(c.UpdateSubscription(f.ctx, name, quorate.WithPauses(time.Second))))
	refuses("weight", errorOf(c.CreateSubscription(f.ctx, name, name, quorate.WithRoute(route))))
	refuses("schemas", errorOf(pb.NewAccessServiceClient(c.Conn()).SetQuota(f.ctx, quota)))
	put := func(option quorate.SchemaOption) error {
		return errorOf(c.PutSchema(f.ctx, name, quorate.SchemaProtobuf, "", option))
	}
	refuses("descriptor_set", put(quorate.WithDescriptorSet([]byte("set"))))
	refuses("descriptor_set", put(quorate.WithMessageType(&pb.Schema{})))
	refuses("message_name", put(quorate.WithMessageName("Order")))
	refuses("compatibility", put(quorate.WithCompatibility(quorate.CompatibilityBackward)))
	forward := quorate.WithCompatibility(quorate.CompatibilityForward)
	refuses("compatibility", errorOf(c.CheckSchema(f.ctx, name, quorate.SchemaJSON, "{}", forward)))
	refuses("start_time", errorOf(c.PutSchedule(f.ctx, f.schedule(quorate.EveryFrom(time.Hour, time.Now())))))
	f.equal(sent.Load(), int64(0))
}

func TestDefaultsAndTheBusFallBackAtAnOlderNode(t *testing.T) {
	f := setUp(t, olderNodes())
	labels := quorate.WithTopicLabels(map[string]string{"a": "b"})
	f.topic(quorate.WithQueue(false), quorate.WithRetention(time.Hour, 0), labels)
	f.subscribe(quorate.WithMaxDeliveriesPerSecond(0))
	f.ok(must(bus.Open(f.ctx, f.client, f.name+"shop", "till")).Close())
	f.equal(must(f.client.Topic(f.ctx, f.name+"shop.tasks")).Queue, false)
}

func TestFullCompatibilityWorksAtAnOlderNode(t *testing.T) {
	f := setUp(t, olderNodes())
	full := quorate.WithCompatibility(quorate.CompatibilityFull)
	must(f.client.PutSchema(f.ctx, f.name, quorate.SchemaJSON, "{}", full))
}

func TestASchemaOfAnOlderNodeHasFullCompatibility(t *testing.T) {
	f := setUp(t, afterResponses(func(response any) error {
		switch response := response.(type) {
		case *pb.GetSchemaResponse:
			response.Schema.Compatibility = 0
		case *pb.ListSchemasResponse:
			for _, schema := range response.Schemas {
				schema.Compatibility = 0
			}
		}
		return nil
	}))
	must(f.client.PutSchema(f.ctx, f.name, quorate.SchemaJSON, "{}"))
	f.equal(must(f.client.Schema(f.ctx, f.name)).Compatibility, quorate.CompatibilityFull)
	f.equal(must(f.client.Schemas(f.ctx))[0].Compatibility, quorate.CompatibilityFull)
}

func TestWithoutReflectionNothingIsChecked(t *testing.T) {
	f := setUp(t, olderNodes(codes.Unimplemented))
	f.equal(must(f.client.CreateTopic(f.ctx, f.name, quorate.WithQueue(true))).Queue, true)
}

func TestACheckThatFailsIsRepeatedAndLeavesNoDoubt(t *testing.T) {
	f := setUp(t, olderNodes(codes.Unavailable))
	err := errorOf(f.client.CreateTopic(f.ctx, f.name, quorate.WithQueue(true)))
	f.equal(f.fails(err, quorate.ErrNotYetSupported).Executed, quorate.NotExecuted)
}
