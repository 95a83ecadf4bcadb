package quorate

import (
	"context"
	"io"
	"slices"

	reflection "google.golang.org/grpc/reflection/grpc_reflection_v1"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/descriptorpb"
	"google.golang.org/protobuf/types/known/fieldmaskpb"

	pb "example.com/quorate/sdks/go/quoratev1"
)

// checkSettings refuses a request with a setting that the call's node doesn't know. The node would ignore the field,
// and create something else than was asked for. gRPC's reflection tells which fields a node of any release knows.
func (c call) checkSettings(request any) *Error {
	switch put := request.(type) {
	case *pb.CreateTopicRequest, *pb.UpdateTopicRequest, *pb.CreateSubscriptionRequest, *pb.UpdateSubscriptionRequest,
		*pb.SetQuotaRequest:
	case *pb.PutSchemaRequest:
		required := &pb.PutSchemaRequest{DescriptorSet: put.GetDescriptorSet(), MessageName: put.GetMessageName()}
		// A node that doesn't know the field checks both directions.
		if put.GetCompatibility() != CompatibilityFull {
			required.Compatibility = put.GetCompatibility()
		}
		request = required
	case *pb.ListMessagesRequest:
		request = &pb.ListMessagesRequest{Subscription: put.GetSubscription()}
	case *pb.PutScheduleRequest:
		start := put.GetSchedule().GetStartTime()
		if start == nil {
			return nil
		}
		request = &pb.PutScheduleRequest{Schedule: &pb.Schedule{StartTime: start}}
	default:
		return nil
	}
	known := messageTypes{}
	for _, field := range usedFields(request.(proto.Message).ProtoReflect()) {
		typeName := field.ContainingMessage().FullName()
		if known[typeName] == nil {
			if err := c.learn(known, typeName); err != nil {
				return err
			}
		}
		if known[typeName] == nil {
			return nil // Without reflection, as behind some proxies, nothing is known about the node.
		}
		isSame := func(f *descriptorpb.FieldDescriptorProto) bool { return f.GetNumber() == int32(field.Number()) }
		if !slices.ContainsFunc(known[typeName].Field, isSame) {
			return newError(ErrNotYetSupported, "the node runs an older version, which doesn't know the setting `%s`; "+
				"nothing was changed", field.Name()).with("field", string(field.Name()))
		}
	}
	return nil
}

// usedFields returns the fields that a message sets, or names in its mask. Each comes before the fields within it.
func usedFields(message protoreflect.Message) (used []protoreflect.FieldDescriptor) {
	if message.Descriptor().ParentFile().Package() != "quorate.v1" {
		return nil
	}
	fields := message.Descriptor().Fields()
	for i := range fields.Len() {
		field := fields.Get(i)
		if !message.Has(field) {
			continue
		}
		used = append(used, field)
		for _, inner := range messagesIn(field, message.Get(field)) {
			used = append(used, usedFields(inner)...)
			mask, _ := inner.Interface().(*fieldmaskpb.FieldMask)
			// An update's first field is its resource. The mask also names the settings that it removes.
			for _, path := range mask.GetPaths() {
				if named := fields.ByNumber(1).Message().Fields().ByName(protoreflect.Name(path)); named != nil {
					used = append(used, named)
				}
			}
		}
	}
	return used
}

func messagesIn(field protoreflect.FieldDescriptor, value protoreflect.Value) (messages []protoreflect.Message) {
	add := func(item protoreflect.Value) {
		if message, ok := item.Interface().(protoreflect.Message); ok {
			messages = append(messages, message)
		}
	}
	switch {
	case field.IsMap():
		for _, item := range value.Map().Range {
			add(item)
		}
	case field.IsList():
		for i := range value.List().Len() {
			add(value.List().Get(i))
		}
	default:
		add(value)
	}
	return messages
}

// learn adds the types of the node's file that declares a type. It adds none if the node doesn't tell.
func (c call) learn(known messageTypes, typeName protoreflect.FullName) *Error {
	response, cause := c.fileWith(typeName)
	if cause != nil && cause != io.EOF {
		if err := c.failed(cause); err.retryable || err.Reason == ErrClientClosed {
			return err.withExecuted(false)
		}
	}
	for _, encoded := range response.GetFileDescriptorResponse().GetFileDescriptorProto() {
		if file := new(descriptorpb.FileDescriptorProto); proto.Unmarshal(encoded, file) == nil {
			known.add(protoreflect.FullName(file.GetPackage()), file.MessageType)
		}
	}
	return nil
}

func (c call) fileWith(typeName protoreflect.FullName) (*reflection.ServerReflectionResponse, error) {
	ctx, cancel := context.WithCancel(c.ctx)
	defer cancel()
	stream, err := reflection.NewServerReflectionClient(c.node.conn).ServerReflectionInfo(ctx)
	if err != nil {
		return nil, err
	}
	symbol := &reflection.ServerReflectionRequest_FileContainingSymbol{FileContainingSymbol: string(typeName)}
	// After io.EOF, Recv reports why the stream has ended.
	if err := stream.Send(&reflection.ServerReflectionRequest{MessageRequest: symbol}); err != nil && err != io.EOF {
		return nil, err
	}
	if err := stream.CloseSend(); err != nil {
		return nil, err
	}
	response, err := stream.Recv()
	if err == nil {
		// Reading to the end lets the call finish, instead of being canceled.
		_, _ = stream.Recv()
	}
	return response, err
}

// messageTypes holds a node's message types by their full names.
type messageTypes map[protoreflect.FullName]*descriptorpb.DescriptorProto

func (t messageTypes) add(scope protoreflect.FullName, messages []*descriptorpb.DescriptorProto) {
	for _, message := range messages {
		name := scope.Append(protoreflect.Name(message.GetName()))
		t[name] = message
		t.add(name, message.NestedType)
	}
}
