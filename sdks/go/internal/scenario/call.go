package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"os"
	"strconv"
	"strings"
	"time"

	quorate "example.com/quorate/sdks/go"
	"example.com/quorate/sdks/go/bus"
)

// caller is the state of the role `call`.
type caller struct {
	timeout    time.Duration
	client     *quorate.Client
	publishers map[string]*quorate.Publisher
	buses      map[string]*bus.Bus
}

// counter has a field that JSON leaves out.
type counter struct{ number int }

func (*counter) Schema() string                      { return "counter/1" }
func (*counter) Apply(quorate.ReceivedMessage) error { return nil }

func errorOf[T any](_ T, err error) error { return err }

func call(ctx context.Context, timeout time.Duration) {
	c := caller{timeout: timeout, publishers: map[string]*quorate.Publisher{}, buses: map[string]*bus.Bus{}}
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		words := append(strings.Fields(lines.Text()), "", "")
		result, err := c.call(ctx, words[0], words[1], words[2], words[3])
		if failure, ok := errors.AsType[*quorate.Error](err); ok {
			fmt.Println("error", failure.Reason)
		} else {
			fmt.Println(strings.TrimSpace("ok " + must(result, err)))
		}
	}
}

func (c *caller) call(ctx context.Context, kind, name, data, gate string) (_ string, err error) {
	ctx, cancel := context.WithTimeout(ctx, c.timeout)
	defer cancel()
	if c.client == nil {
		if c.client, err = quorate.ConnectFromEnv(ctx); err != nil {
			return "", err
		}
	}
	message, stream := quorate.Message{Data: []byte(data)}, c.client.Stream(name, "key")
	switch kind {
	case "get":
		return "", errorOf(c.client.Topic(ctx, name))
	case "delete":
		return "", c.client.DeleteTopic(ctx, name)
	case "publish":
		if c.publishers[name] == nil {
			if c.publishers[name], err = c.client.NewPublisher(ctx, name); err != nil {
				return "", err
			}
		}
		return "", errorOf(c.publishers[name].Publish(ctx, message))
	case "commit":
		transaction := c.client.NewTransaction()
		transaction.Publish(name, message)
		return "", errorOf(transaction.Commit(ctx))
	case "append":
		return "", errorOf(stream.Append(ctx, quorate.AnyVersion, message))
	case "snapshot":
		_, version, err := stream.Last(ctx)
		if err != nil {
			return "", err
		}
		return "", stream.SnapshotChecked(ctx, version, &counter{must(strconv.Atoi(data))})
	case "resume":
		return c.resume(ctx, name, must(strconv.ParseUint(data, 10, 64)))
	case "fetch":
		batch, err := c.client.Fetch(ctx, name, must(strconv.Atoi(data)), c.timeout)
		if err != nil {
			return "", err
		}
		return strconv.Itoa(len(batch.Deliveries)), batch.AckRest(ctx)
	case "buy", "invoice":
		return c.callBilling(ctx, kind, name, data, gate)
	}
	return c.callBus(ctx, kind, name, data)
}

func (c *caller) resume(ctx context.Context, topic string, offset uint64) (string, error) {
	position := quorate.ResumeFrom(map[uint32]uint64{0: offset})
	reader, err := c.client.NewReader(ctx, topic, quorate.From(quorate.Latest()), position, quorate.StopAtEnd())
	if err != nil {
		return "", err
	}
	count := 0
	for _, err := range reader.Messages(ctx) {
		if err != nil {
			return "", err
		}
		count++
	}
	return strconv.Itoa(count), nil
}

func (c *caller) bus(ctx context.Context, name string) *bus.Bus {
	if c.buses[name] == nil {
		c.buses[name] = must(bus.Open(ctx, c.client, name, "scenario"))
	}
	return c.buses[name]
}

func (c *caller) callBilling(ctx context.Context, kind, name, data, gate string) (string, error) {
	task := bus.NewTask[purchase, invoice](c.bus(ctx, "shop"), name)
	if kind == "buy" {
		submitted, err := task.Submit(ctx, purchase{must(strconv.Atoi(data)), gate}, bus.WithDeduplicationID(data))
		return fmt.Sprintf("%s %t", submitted.ID, submitted.Duplicate), err
	}
	result, err := task.Result(ctx, data)
	return fmt.Sprintf("%d %s", result.Cents, result.Issuer), err
}

func (c *caller) callBus(ctx context.Context, kind, name, data string) (reply string, err error) {
	switch b := c.bus(ctx, name); kind {
	case "request":
		err = b.SendRequest(ctx, "echo", data, &reply)
		return reply, err
	case "submit":
		return b.Submit(ctx, "job", data, bus.WithDeduplicationID(data), bus.WithKey(data))
	case "start":
		return "", b.StartSaga(ctx, must(b.CreateSaga("order", bus.Step{Action: "step"})), data, data)
	}
	return "", fmt.Errorf("unknown call %q", kind)
}
