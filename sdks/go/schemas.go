package quorate

import (
	"context"
	"strings"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/descriptorpb"

	pb "example.com/quorate/sdks/go/quoratev1"
)

// The languages of a schema's definition.
const (
	SchemaAvro     = pb.SchemaType_SCHEMA_TYPE_AVRO
	SchemaProtobuf = pb.SchemaType_SCHEMA_TYPE_PROTOCOL_BUFFER
	SchemaJSON     = pb.SchemaType_SCHEMA_TYPE_JSON_SCHEMA
)

// The directions in which a new revision of a schema must fit the earlier ones.
const (
	// CompatibilityFull is both of the following.
	CompatibilityFull = pb.SchemaCompatibility_SCHEMA_COMPATIBILITY_FULL
	// CompatibilityBackward means that new readers can read old messages.
	CompatibilityBackward = pb.SchemaCompatibility_SCHEMA_COMPATIBILITY_BACKWARD
	// CompatibilityForward means that old readers can read new messages.
	CompatibilityForward = pb.SchemaCompatibility_SCHEMA_COMPATIBILITY_FORWARD
)

// SchemaOption configures a change of a schema.
type SchemaOption func(*schemaSettings)

type schemaSettings struct {
	force         bool
	compatibility pb.SchemaCompatibility
	descriptorSet []byte
	messageName   string
	messageType   proto.Message
	// hasMessageType is also true for a nil message, which is refused.
	hasMessageType bool
}

// ForceSchemaChange allows an incompatible revision, and the deletion of a schema that topics enforce. After such a
// deletion, they refuse all messages until they get another schema, or none.
func ForceSchemaChange() SchemaOption { return func(s *schemaSettings) { s.force = true } }

// WithCompatibility makes a put set the schema's compatibility, for its revision and for later ones. By default the
// schema keeps its setting, and a new schema gets [CompatibilityFull].
func WithCompatibility(compatibility pb.SchemaCompatibility) SchemaOption {
	return func(s *schemaSettings) { s.compatibility = compatibility }
}

// WithDescriptorSet gives a Protobuf definition its imports, as an encoded FileDescriptorSet. If the definition is
// empty, the set's last file takes its place.
func WithDescriptorSet(encoded []byte) SchemaOption {
	return func(s *schemaSettings) { s.descriptorSet = encoded }
}

// WithMessageName names the message of a Protobuf definition that is checked, with or without its package. The default
// is the first.
func WithMessageName(name string) SchemaOption {
	return func(s *schemaSettings) { s.messageName = name }
}

// WithMessageType takes the descriptor set and the message name from the type of a generated Protobuf message. The
// definition must be empty, and neither [WithDescriptorSet] nor [WithMessageName] may be given.
func WithMessageType(message proto.Message) SchemaOption {
	return func(s *schemaSettings) { s.messageType, s.hasMessageType = message, true }
}

// descriptorSetOf encodes a file after all that it imports, directly or not.
func descriptorSetOf(last protoreflect.FileDescriptor) ([]byte, error) {
	set, seen := &descriptorpb.FileDescriptorSet{}, map[string]bool{}
	var add func(protoreflect.FileDescriptor)
	add = func(file protoreflect.FileDescriptor) {
		seen[file.Path()] = true
		for i := range file.Imports().Len() {
			// Nodes have the well-known types. A copy would make a new revision out of an upgrade of their module.
			if it := file.Imports().Get(i); !seen[it.Path()] && !strings.HasPrefix(it.Path(), "google/protobuf/") {
				add(it.FileDescriptor)
			}
		}
		set.File = append(set.File, protodesc.ToFileDescriptorProto(file))
	}
	add(last)
	return proto.MarshalOptions{Deterministic: true}.Marshal(set)
}

func schemaSettingsOf(options []SchemaOption) (s schemaSettings) {
	for _, option := range options {
		option(&s)
	}
	return s
}

// TopicSchemaOption describes the messages of a topic that enforces a schema.
type TopicSchemaOption func(*pb.TopicSchema)

// WithSchemaEncoding sets the encoding of the messages. The default is the topic's present encoding of this schema.
// Without one, it is JSON for a JSON Schema, and otherwise binary.
func WithSchemaEncoding(encoding pb.SchemaEncoding) TopicSchemaOption {
	return func(s *pb.TopicSchema) { s.Encoding = encoding }
}

// WithRegistryHeader requires each message to begin with the header of Kafka's schema registries.
func WithRegistryHeader() TopicSchemaOption {
	return func(s *pb.TopicSchema) { s.RegistryHeader = true }
}

// schemaService retries every call, so it isn't for deletions.
func (c *Client) schemaService() pb.SchemaServiceClient {
	return pb.NewSchemaServiceClient(retryingConn{client: c, isIdempotent: true})
}

// PutSchema creates a schema, or adds a revision. A revision that has this definition already becomes the newest
// instead. It fails with [ErrSchemaIncompatible] if the readers or the messages of an earlier revision wouldn't fit.
func (c *Client) PutSchema(
	ctx context.Context, name string, kind pb.SchemaType, definition string, options ...SchemaOption,
) (*pb.PutSchemaResponse, error) {
	return c.putSchema(ctx, &pb.PutSchemaRequest{Name: name, Type: kind, Definition: definition}, options)
}

// CheckSchema fails as [Client.PutSchema] would, and reports whether that would change the schema. It changes nothing.
func (c *Client) CheckSchema(
	ctx context.Context, name string, kind pb.SchemaType, definition string, options ...SchemaOption,
) (isNew bool, _ error) {
	request := &pb.PutSchemaRequest{Name: name, Type: kind, Definition: definition, ValidateOnly: true}
	response, err := c.putSchema(ctx, request, options)
	return response.GetChanged(), err
}

func (c *Client) putSchema(
	ctx context.Context, request *pb.PutSchemaRequest, options []SchemaOption,
) (*pb.PutSchemaResponse, error) {
	s := schemaSettingsOf(options)
	if s.hasMessageType {
		if s.messageType == nil || request.Definition != "" || len(s.descriptorSet) > 0 || s.messageName != "" {
			return nil, newError(ErrInvalidArgument,
				"WithMessageType needs a message, and no definition, descriptor set or message name")
		}
		descriptor := s.messageType.ProtoReflect().Descriptor()
		encoded, err := descriptorSetOf(descriptor.ParentFile())
		if err != nil {
			return nil, newError(ErrInvalidArgument, "the files of %s can't be encoded: %v", descriptor.FullName(), err)
		}
		s.descriptorSet, s.messageName = encoded, string(descriptor.FullName())
	}
	request.Force, request.Compatibility = s.force, s.compatibility
	request.DescriptorSet, request.MessageName = s.descriptorSet, s.messageName
	return c.schemaService().PutSchema(ctx, request)
}

// Schema returns a schema with its revisions, the oldest first. It fails with [ErrResourceNotFound] if there is none.
func (c *Client) Schema(ctx context.Context, name string) (*pb.Schema, error) {
	response, err := c.schemaService().GetSchema(ctx, &pb.GetSchemaRequest{Name: name})
	return response.GetSchema(), err
}

// Schemas returns all schemas that the caller may see, without their definitions.
func (c *Client) Schemas(ctx context.Context) ([]*pb.Schema, error) {
	var all []*pb.Schema
	for request := (&pb.ListSchemasRequest{}); ; {
		page, err := c.schemaService().ListSchemas(ctx, request)
		if err != nil {
			return nil, err
		}
		all = append(all, page.Schemas...)
		if request.PageToken = page.NextPageToken; request.PageToken == "" {
			return all, nil
		}
	}
}

// DeleteSchema deletes a schema with all its revisions. It fails with [ErrResourceUnusable] if a topic enforces it.
func (c *Client) DeleteSchema(ctx context.Context, name string, options ...SchemaOption) error {
	request := &pb.DeleteSchemaRequest{Name: name, Force: schemaSettingsOf(options).force}
	_, err := pb.NewSchemaServiceClient(c.Conn()).DeleteSchema(ctx, request)
	return err
}

// DeleteSchemaRevision deletes a revision, which must not be the schema's only one.
func (c *Client) DeleteSchemaRevision(ctx context.Context, name, revisionID string) error {
	if revisionID == "" { // The broker would delete the whole schema.
		return newError(ErrInvalidArgument, "the revision id is empty")
	}
	request := &pb.DeleteSchemaRequest{Name: name, RevisionId: revisionID}
	_, err := pb.NewSchemaServiceClient(c.Conn()).DeleteSchema(ctx, request)
	return err
}

// SetTopicSchema makes a topic enforce a schema from now on: a message that doesn't match fails with
// [ErrSchemaViolation]. Stored messages aren't checked.
func (c *Client) SetTopicSchema(
	ctx context.Context, topic, schema string, options ...TopicSchemaOption,
) (*pb.TopicSchema, error) {
	request := &pb.SetTopicSchemaRequest{Topic: topic, Schema: &pb.TopicSchema{Name: schema}}
	for _, option := range options {
		option(request.Schema)
	}
	response, err := c.schemaService().SetTopicSchema(ctx, request)
	return response.GetSchema(), err
}

// RemoveTopicSchema makes a topic accept any data. The schema itself stays.
func (c *Client) RemoveTopicSchema(ctx context.Context, topic string) error {
	_, err := c.schemaService().SetTopicSchema(ctx, &pb.SetTopicSchemaRequest{Topic: topic})
	return err
}
