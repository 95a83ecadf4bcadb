package quorate

import (
	"context"

	pb "example.com/quorate/sdks/go/quoratev1"
)

// The languages of a schema's definition.
const (
	SchemaAvro     = pb.SchemaType_SCHEMA_TYPE_AVRO
	SchemaProtobuf = pb.SchemaType_SCHEMA_TYPE_PROTOCOL_BUFFER
	SchemaJSON     = pb.SchemaType_SCHEMA_TYPE_JSON_SCHEMA
)

// SchemaOption configures a change of a schema.
type SchemaOption func(*schemaSettings)

type schemaSettings struct{ force bool }

// ForceSchemaChange allows an incompatible revision, and the deletion of a schema that topics enforce. After such a
// deletion, they refuse all messages until they get another schema, or none.
func ForceSchemaChange() SchemaOption { return func(s *schemaSettings) { s.force = true } }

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

// PutSchema creates a schema, or adds a revision unless the newest has this definition. It fails with
// [ErrSchemaIncompatible] if the readers or the messages of an earlier revision wouldn't fit.
func (c *Client) PutSchema(
	ctx context.Context, name string, kind pb.SchemaType, definition string, options ...SchemaOption,
) (*pb.PutSchemaResponse, error) {
	return c.schemaService().PutSchema(ctx, &pb.PutSchemaRequest{
		Name: name, Type: kind, Definition: definition, Force: schemaSettingsOf(options).force,
	})
}

// CheckSchema fails as [Client.PutSchema] would, and reports whether that would add a revision. It changes nothing.
func (c *Client) CheckSchema(
	ctx context.Context, name string, kind pb.SchemaType, definition string, options ...SchemaOption,
) (isNew bool, _ error) {
	response, err := c.schemaService().PutSchema(ctx, &pb.PutSchemaRequest{
		Name: name, Type: kind, Definition: definition, Force: schemaSettingsOf(options).force, ValidateOnly: true,
	})
	return response.GetChanged(), err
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
