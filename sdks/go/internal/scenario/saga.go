package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"time"

	quorate "example.com/quorate/sdks/go"
	"example.com/quorate/sdks/go/bus"
)

func init() { roles["saga"] = saga }

type order struct{ Fail, Gate string }

func saga(ctx context.Context, client *quorate.Client, arguments []string) {
	shop, action := must(bus.Open(ctx, client, "shop", "scenario")), arguments[0]
	act := func(ctx context.Context, in order, call bus.SagaCall) (string, error) {
		fmt.Println(call.SagaID, "do:"+action)
		for _, err := os.Stat(in.Gate); err != nil; _, err = os.Stat(in.Gate) {
			if ctx.Err() != nil {
				return "", ctx.Err()
			}
			time.Sleep(10 * time.Millisecond)
		}
		if in.Fail == action {
			return "", errors.New("failed")
		}
		var earlier string
		for _, previous := range arguments[1:] {
			check(call.Result(previous, &earlier))
		}
		return earlier + "go ", nil
	}
	check(bus.RegisterActionHandler(shop, action, act))
	check(bus.RegisterCompensateHandler(shop, action, func(_ context.Context, _ order, call bus.SagaCall) error {
		fmt.Println(call.SagaID, "undo:"+action)
		return nil
	}))
	check(shop.Start(ctx))
	<-ctx.Done()
	check(shop.Close())
}
