package quorate_test

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"time"

	quorate "example.com/quorate/sdks/go"
	"example.com/quorate/sdks/go/bus"
)

func TestConsumerSpansAreChildrenOfProducerSpans(t *testing.T) {
	type path struct{}
	pathOf := func(ctx context.Context) string { text, _ := ctx.Value(path{}).(string); return text }
	ended := make(chan string, 100)
	f := setUp(t, quorate.WithTracing(
		func(ctx context.Context, attributes map[string]string) { attributes["path"] = pathOf(ctx) },
		func(ctx context.Context, attributes map[string]string) context.Context {
			return context.WithValue(ctx, path{}, attributes["path"])
		},
	), quorate.WithSpans(func(ctx context.Context, span quorate.Span) (context.Context, func(error)) {
		ctx = context.WithValue(ctx, path{}, pathOf(ctx)+"/"+span.Operation)
		return ctx, func(err error) { ended <- fmt.Sprint(pathOf(ctx), " ", err == nil) }
	}))
	expect := func(want ...string) {
		f.Helper()
		var got []string
		for range want {
			got = append(got, next(f, ended))
		}
		slices.Sort(got)
		f.equal(got, want)
	}
	f.topic(quorate.Keyed())
	f.subscribe(quorate.Unordered(), quorate.WithPauses(time.Hour))
	must(f.client.Fetch(f.ctx, f.name, 1, 0))
	f.fails(errorOf(f.publisher().Send(f.ctx, quorate.Message{Priority: 10})), quorate.ErrInvalidArgument)
	expect("/receive true", "/send false")

	f.consume(func(context.Context, *quorate.Delivery) error { panic("boom") })
	message := quorate.Message{OrderingKey: "a"}
	f.publish(message)
	expect("/send true", "/send/process false")
	must(f.client.Stream(f.name, "a").Append(f.ctx, quorate.AnyVersion, text("a")))
	expect("/send true", "/send/process false")
	tx := f.client.NewTransaction()
	tx.Publish(f.name, message)
	must(tx.Commit(f.ctx))
	expect("/send true", "/send/process false")
	f.serve(echo)
	must(f.request("a"))
	expect("/send true", "/send/process true")

	b := f.openBus("orders")
	f.ok(bus.RegisterActionHandler(b, "ship", func(context.Context, any, bus.SagaCall) (any, error) { return 1, nil }))
	f.ok(b.Start(f.ctx))
	f.ok(b.StartSaga(f.ctx, must(b.CreateSaga("order", bus.Step{Action: "ship"})), "o", nil))
	expect("/process true", "/send true") // A saga passes on only traceparent and tracestate.
}

func TestBaggageNeverDisplacesTheTrace(t *testing.T) {
	const parent = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
	f := setUp(t)
	f.topic()
	attributes := map[string]string{}
	for i := range 99 {
		attributes[fmt.Sprint("a", i)] = "b"
	}
	ctx := f.client.WithTrace(f.ctx, map[string]string{"traceparent": parent, "baggage": "c=d"})
	must(f.publisher().Publish(ctx, quorate.Message{Attributes: attributes}))
	f.equal(f.read(f.name)[0].Attributes["traceparent"], parent)
}
