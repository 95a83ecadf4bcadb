package quorate

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"encoding/hex"
	"io"
	"strconv"
	"time"

	"google.golang.org/protobuf/proto"

	pb "example.com/quorate/sdks/go/quoratev1"
)

const (
	blobChunkBytes = 256 << 10
	// uploadsMax limits the uploads of one blob, because each may take longer than the request timeout.
	uploadsMax = 5
)

// Blob describes a payload in the cluster's blob store.
type Blob struct {
	SHA256 string // In hexadecimal.
	Size   uint64
}

// Blob returns the blob that [Client.ReadBlob] can fetch for the message, and whether there is one.
func (m *ReceivedMessage) Blob() (Blob, bool) {
	size, err := strconv.ParseUint(m.Attributes["quorate.blob.size"], 10, 64)
	return Blob{m.Attributes["quorate.blob.sha256"], size}, err == nil && m.Attributes["quorate.blob.id"] != ""
}

// PublishBlob uploads the rest of source, which can have any size, and publishes the message with attributes that name
// the blob. The nodes need the setting blobs.store.
//
// If source can seek, as a file can, the upload is skipped when the topic already has these bytes, and starts again at
// another node after a failure. Only ctx limits the time of an upload.
func (c *Client) PublishBlob(
	ctx context.Context, topic string, message Message, source io.Reader,
) (published Published, err error) {
	ctx, endSpan := c.startPublish(ctx, topic)
	defer func() { endSpan(published.ID, err) }()
	message.Attributes = c.traced(ctx, message.Attributes)
	message.DeduplicationID = cmp.Or(message.DeduplicationID, rand.Text())
	if err := message.check(); err != nil {
		return Published{}, err
	}
	u := &upload{source: source, first: &pb.PublishBlobRequest{Topic: topic, Message: message.toWire()}}
	if err := u.measure(); err != nil {
		return Published{}, err
	}
	if err := c.transfer(ctx, u.attempt); err != nil {
		return Published{}, err.withExecuted(u.inDoubt)
	}
	return Published{u.stored.MessageId, u.stored.Partition, u.stored.Offset, u.stored.GetDuplicate()}, nil
}

// transfer repeats a streaming call until it succeeds, or has made no progress for the request timeout.
func (c *Client) transfer(ctx context.Context, attempt func(call) (progressed bool, err *Error)) *Error {
	deadline := time.Now().Add(c.requestTimeout)
	for pauses := (backoff{}); ; {
		waiting, cancel := context.WithDeadline(ctx, deadline)
		to, err := c.router.await(waiting, nil)
		cancel()
		if err != nil {
			return err
		}
		running, cancel := context.WithCancel(ctx)
		call, err := c.begin(running, to)
		progressed := false
		if err == nil {
			progressed, err = attempt(call)
		}
		cancel()
		if progressed {
			deadline, pauses = time.Now().Add(c.requestTimeout), backoff{}
		}
		switch {
		case err == nil:
			return nil
		case ctx.Err() != nil:
			return contextError(ctx, nil)
		case !err.retryable || time.Now().After(deadline):
			return err
		case !sleep(ctx, pauses.after(err)):
			return contextError(ctx, err)
		}
	}
}

type upload struct {
	source  io.Reader
	seeker  io.Seeker // Nil unless source can seek.
	start   int64
	first   *pb.PublishBlobRequest
	uploads int
	// mayPublish is set while the node has all that it needs to publish. A lost call then leaves the outcome in doubt.
	mayPublish, inDoubt bool
	stored              *pb.Published
}

// measure finds the size and hash of a source that can seek.
func (u *upload) measure() *Error {
	seeker, ok := u.source.(io.Seeker)
	if !ok {
		return nil
	}
	start, err := seeker.Seek(0, io.SeekCurrent)
	if err != nil {
		return nil // A pipe is a file too.
	}
	digest := sha256.New()
	size, err := io.Copy(digest, u.source)
	if err != nil {
		return unreadable(err)
	}
	u.seeker, u.start = seeker, start
	u.first.Size, u.first.Sha256 = proto.Uint64(uint64(size)), hex.EncodeToString(digest.Sum(nil))
	return nil
}

func unreadable(err error) *Error { return newError(ErrIO, "the blob's source can't be read: %w", err) }

func (u *upload) attempt(call call) (progressed bool, failure *Error) {
	before := u.uploads
	stream, err := pb.NewBlobServiceClient(call.node.conn).PublishBlob(call.ctx)
	if err != nil {
		return false, call.failed(err)
	}
	u.mayPublish = u.first.Sha256 != "" // The topic may have the blob.
	stream.Send(u.first)                // Recv reports why a Send has failed.
	response, err := stream.Recv()
	if err == nil && response.Published == nil {
		if failure := u.send(stream); failure != nil {
			return false, failure
		}
		response, err = stream.Recv()
	}
	if u.stored = response.GetPublished(); u.stored != nil {
		return true, nil
	}
	failure = call.failed(cmp.Or(err, io.EOF))
	u.inDoubt = u.inDoubt || u.mayPublish && failure.Executed == MaybeExecuted
	if u.uploads >= uploadsMax || u.uploads > 0 && u.seeker == nil {
		failure.retryable = false
	}
	return u.uploads > before, failure
}

func (u *upload) send(stream pb.BlobService_PublishBlobClient) *Error {
	u.uploads, u.mayPublish = u.uploads+1, false
	source, digest := u.source, sha256.New()
	if u.seeker == nil {
		source = io.TeeReader(source, digest)
	} else if _, err := u.seeker.Seek(u.start, io.SeekStart); err != nil {
		return unreadable(err)
	}
	for buffer := make([]byte, blobChunkBytes); ; {
		// Only io.EOF ends a blob. io.ReadFull would hide a source's own io.ErrUnexpectedEOF.
		count, err := source.Read(buffer)
		if err != nil && err != io.EOF {
			return unreadable(err)
		}
		request := &pb.PublishBlobRequest{Chunk: bytes.Clone(buffer[:count]), Finish: err == io.EOF}
		if request.Finish {
			request.Sha256, u.mayPublish = cmp.Or(u.first.Sha256, hex.EncodeToString(digest.Sum(nil))), true
		}
		if stream.Send(request) != nil || request.Finish {
			return nil
		}
	}
}

// BlobOption configures [Client.ReadBlob].
type BlobOption func(*pb.ReadBlobRequest)

// DeliveredBy names a subscription that delivers the message. The caller then needs the permission to consume it,
// instead of the permission to read the topic.
func DeliveredBy(subscription string) BlobOption {
	return func(r *pb.ReadBlobRequest) { r.Subscription = subscription }
}

// WithRange reads at most length bytes from an offset. A negative offset counts from the end. To read all the rest,
// give math.MaxUint64 as the length.
func WithRange(offset int64, length uint64) BlobOption {
	return func(r *pb.ReadBlobRequest) { r.Offset, r.Length = offset, proto.Uint64(length) }
}

// ReadBlob writes the blob of the message with this id to target, and resumes after a lost node. It checks a whole blob
// against its SHA-256, and fails with [ErrBlobDamaged]. After any error, discard what it has written.
func (c *Client) ReadBlob(ctx context.Context, id string, target io.Writer, options ...BlobOption) (Blob, error) {
	digest := sha256.New()
	d := &download{request: &pb.ReadBlobRequest{MessageId: id}, target: io.MultiWriter(target, digest)}
	for _, option := range options {
		option(d.request)
	}
	if err := c.transfer(ctx, d.attempt); err != nil {
		return Blob{}, err.withExecuted(false)
	}
	if sum := hex.EncodeToString(digest.Sum(nil)); d.received == d.blob.Size && sum != d.blob.SHA256 {
		return Blob{}, newError(ErrBlobDamaged, "the blob has the SHA-256 %s, not %s", sum, d.blob.SHA256)
	}
	return *d.blob, nil
}

type download struct {
	request  *pb.ReadBlobRequest // Asks for the bytes that are missing.
	target   io.Writer
	blob     *Blob
	received uint64
}

func (d *download) attempt(call call) (progressed bool, _ *Error) {
	var cancel context.CancelFunc
	call.ctx, cancel = context.WithCancel(call.ctx)
	defer cancel()
	stream, err := pb.NewBlobServiceClient(call.node.conn).ReadBlob(call.ctx, proto.CloneOf(d.request))
	for err == nil {
		var response *pb.ReadBlobResponse
		if response, err = stream.Recv(); err != nil {
			break
		}
		if d.blob == nil {
			d.blob = &Blob{response.Blob.GetSha256(), response.Blob.GetSize()}
			rest := d.blob.Size - min(response.Offset, d.blob.Size)
			if d.request.Length == nil || *d.request.Length > rest {
				d.request.Length = &rest
			}
		}
		idle := time.AfterFunc(call.client.idleTimeout, cancel) // The next attempt resumes.
		_, err = d.target.Write(response.Chunk)
		idle.Stop()
		if err != nil {
			return progressed, newError(ErrIO, "the blob can't be written: %w", err)
		}
		count := uint64(len(response.Chunk))
		d.received, d.request.Offset = d.received+count, int64(response.Offset+count)
		progressed = progressed || count > 0
		if *d.request.Length -= min(count, *d.request.Length); *d.request.Length == 0 {
			return true, nil
		}
	}
	return progressed, call.failed(err)
}
