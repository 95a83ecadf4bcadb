package quorate_test

import (
	"bytes"
	"context"
	"crypto/sha256"
	"fmt"
	"io"
	"math/rand/v2"
	"testing"
	"testing/iotest"
	"time"

	"google.golang.org/grpc"

	quorate "example.com/quorate/sdks/go"
	"example.com/quorate/sdks/go/quoratetest"
	pb "example.com/quorate/sdks/go/quoratev1"
)

var video = must(io.ReadAll(io.LimitReader(rand.NewChaCha8([32]byte{}), 3<<20)))

// observedVideo calls midway once, after the given number of passes and a half.
type observedVideo struct {
	io.ReadSeeker
	bytesLeft int
	midway    func()
}

func observe(passes int, midway func()) *observedVideo {
	return &observedVideo{bytes.NewReader(video), passes*len(video) + len(video)/2, midway}
}

func (o *observedVideo) Read(into []byte) (int, error) {
	if o.bytesLeft < 0 && o.midway != nil {
		o.midway()
		o.midway = nil
	}
	count, err := o.ReadSeeker.Read(into)
	o.bytesLeft -= count
	return count, err
}

func (f *fixture) fetches(id string, want []byte, options ...quorate.BlobOption) {
	f.Helper()
	var got bytes.Buffer
	must(f.client.ReadBlob(f.ctx, id, &got, options...))
	if !bytes.Equal(got.Bytes(), want) {
		f.Fatalf("got %d bytes that aren't the %d expected ones", got.Len(), len(want))
	}
}

func TestABlobIsPublishedFromAnySourceAndReadWholeOrInPart(t *testing.T) {
	f := setUp(t)
	f.topic()
	f.subscribe()
	upload := func(source io.Reader) string { return must(f.client.PublishBlob(f.ctx, f.name, text("a"), source)).ID }
	id := upload(bytes.NewReader(video))
	blob, ok := f.read(f.name)[0].Blob()
	f.equal([]any{blob, ok}, []any{quorate.Blob{SHA256: fmt.Sprintf("%x", sha256.Sum256(video)), Size: 3 << 20}, true})
	f.fetches(id, video, quorate.DeliveredBy(f.name))
	f.fetches(id, video[5:8], quorate.WithRange(5, 3))
	f.fetches(id, video[len(video)-4:], quorate.WithRange(-4, 9))

	f.fetches(upload(io.MultiReader(bytes.NewReader(video))), video)
	f.fetches(upload(bytes.NewReader(nil)), nil)
	f.fetches(upload(observe(1, func() { t.Error("the topic has these bytes already") })), video)
}

func TestAFailedUploadPublishesNothing(t *testing.T) {
	f := setUp(t)
	f.topic()
	truncated := io.MultiReader(bytes.NewReader(video), iotest.ErrReader(io.ErrUnexpectedEOF))
	failure := f.fails(errorOf(f.client.PublishBlob(f.ctx, f.name, text("a"), truncated)), quorate.ErrIO)
	f.equal(failure.Executed, quorate.NotExecuted)
	f.fails(errorOf(f.client.PublishBlob(f.ctx, "missing", text("a"), bytes.NewReader(nil))), quorate.ErrTopicNotFound)
	f.publish(text("no blob"))
	f.equal(dataOf(f.read(f.name)), "no blob")
	f.fails(errorOf(f.client.ReadBlob(f.ctx, f.read(f.name)[0].ID, io.Discard)), quorate.ErrBlobNotFound)
}

func TestAnUploadStartsAgainAfterACrashOnlyIfItsSourceCanSeek(t *testing.T) {
	node := quoratetest.Start(t)
	f := setUpOn(t, node)
	f.topic()
	crash := func() {
		must(node.Run("dev", "kill", "all"))
		must(node.Run("dev", "restart", "all"))
	}
	_, err := f.client.PublishBlob(f.ctx, f.name, text("lost"), io.MultiReader(observe(0, crash)))
	f.equal(f.fails(err, quorate.ErrConnectionLost).Executed, quorate.NotExecuted)
	f.fetches(must(f.client.PublishBlob(f.ctx, f.name, text("kept"), observe(1, crash))).ID, video)
	f.equal(dataOf(f.read(f.name)), "kept")
}

func TestADownloadClosesItsStreamWhileItsTargetBlocks(t *testing.T) {
	downloads := make(chan context.Context, 1000)
	f := setUp(t, quorate.WithIdleTimeout(50*time.Millisecond), quorate.WithDialOptions(grpc.WithStreamInterceptor(func(
		ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string, open grpc.Streamer,
		options ...grpc.CallOption,
	) (grpc.ClientStream, error) {
		if method == pb.BlobService_ReadBlob_FullMethodName {
			downloads <- ctx
		}
		return open(ctx, desc, conn, method, options...)
	})))
	f.topic()
	id := must(f.client.PublishBlob(f.ctx, f.name, text("a"), bytes.NewReader(video))).ID
	source, target := io.Pipe()
	go func() { target.CloseWithError(errorOf(f.client.ReadBlob(f.ctx, id, target))) }()
	next(f, next(f, downloads).Done())
	f.equal(bytes.Equal(must(io.ReadAll(source)), video), true)
}
