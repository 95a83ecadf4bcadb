package bus_test

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"testing"
	"time"

	quorate "example.com/quorate/sdks/go"
	"example.com/quorate/sdks/go/bus"
	"example.com/quorate/sdks/go/quoratetest"
	pb "example.com/quorate/sdks/go/quoratev1"
)

func must[T any](value T, err error) T {
	check(err)
	return value
}

func TestAMemberRunsATaskAndReadsItsResult(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), 3*time.Minute)
	defer cancel()
	node := quoratetest.Start(t, quoratetest.Secure())
	file := filepath.Join(t.TempDir(), "shop.toml")
	check(os.WriteFile(file, []byte("[[bus]]\nname = \"shop\"\n"), 0o600))
	must(node.Run("apply", "--file", file))
	access := pb.NewAccessServiceClient(node.Connect(t).Conn())
	key := must(access.CreateKey(ctx, &pb.CreateKeyRequest{Name: "till"}))
	must(access.GrantRole(ctx, &pb.GrantRoleRequest{
		Grant: &pb.Grant{Caller: "key:till", Role: "member", Pattern: "shop.*"},
	}))

	shop := must(bus.Open(ctx, node.Connect(t, quorate.WithKey(key.Secret)), "shop", "till"))
	defer shop.Close()
	double := bus.NewTask[int, int](shop, "double")
	submitted := must(double.Submit(ctx, 21))
	check(double.Handle(func(_ context.Context, n int) (int, error) { return 2 * n, nil }, bus.Attempts(9)))
	check(shop.Start(ctx))
	if got := must(submitted.Result(ctx)); got != 42 {
		t.Errorf("got %d, want 42", got)
	}
}

func TestAPublisherAsksOnlyAboutItsOwnTasks(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), 3*time.Minute)
	defer cancel()
	node := quoratetest.Start(t, quoratetest.Secure())
	admin := node.Connect(t)
	access := pb.NewAccessServiceClient(admin.Conn())
	key := must(access.CreateKey(ctx, &pb.CreateKeyRequest{Name: "till"}))
	grant := &pb.Grant{Caller: "key:till", Role: "publisher", Pattern: "shop.tasks"}
	must(access.GrantRole(ctx, &pb.GrantRoleRequest{Grant: grant}))
	shop := must(bus.Open(ctx, admin, "shop", "office"))
	defer shop.Close()
	foreign := must(shop.Submit(ctx, "mail", "from the office"))

	sender := node.Connect(t, quorate.WithKey(key.Secret))
	publisher := must(sender.NewPublisher(ctx, "shop.tasks"))
	defer publisher.Close(ctx)
	own := must(publisher.Publish(ctx, quorate.Message{Attributes: map[string]string{"task": "mail"}})).ID

	for _, subscription := range []string{"", "shop.task.mail"} {
		_, asking := sender.MessageStatus(ctx, subscription, foreign)
		_, cancelling := sender.CancelMessage(ctx, subscription, foreign)
		if !errors.Is(asking, quorate.ErrPermissionDenied) || !errors.Is(cancelling, quorate.ErrPermissionDenied) {
			t.Errorf("another caller's task in %q: got %v and %v, want refusals", subscription, asking, cancelling)
		}
		if got := must(sender.CancelMessage(ctx, subscription, own)); !got.Cancelled {
			t.Errorf("the sender's task in %q: got %v, want it cancelled", subscription, got)
		}
		if got := must(sender.WaitForMessage(ctx, subscription, own)); got.State != quorate.StateCancelled {
			t.Errorf("the sender's task in %q: got %v, want it cancelled", subscription, got)
		}
	}
	if got := must(shop.TaskStatus(ctx, foreign)); got.State != quorate.StateWaiting {
		t.Errorf("another caller's task: got %v, want it waiting", got)
	}
}
