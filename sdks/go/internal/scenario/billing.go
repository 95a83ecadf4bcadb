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

func init() { roles["bill"] = bill }

const priceCents = 990

type purchase struct {
	Items int    `json:"items"`
	Gate  string `json:"gate"`
}

type invoice struct {
	Cents  int    `json:"cents"`
	Issuer string `json:"issuer"`
}

func bill(ctx context.Context, client *quorate.Client, arguments []string) {
	shop := must(bus.Open(ctx, client, "shop", "scenario"))
	task := bus.NewTask[purchase, invoice](shop, arguments[0])
	check(task.Handle(func(_ context.Context, in purchase) (invoice, error) {
		fmt.Println(in.Items)
		for errorOf(os.Stat(in.Gate)) != nil {
			time.Sleep(10 * time.Millisecond)
		}
		if in.Items == 0 {
			return invoice{}, bus.Permanent(errors.New("rejected"))
		}
		return invoice{Cents: in.Items * priceCents, Issuer: "go"}, nil
	}))
	check(shop.Start(ctx))
	<-ctx.Done()
	check(shop.Close())
}
