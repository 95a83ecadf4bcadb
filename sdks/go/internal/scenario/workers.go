package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"

	quorate "example.com/quorate/sdks/go"
	"example.com/quorate/sdks/go/bus"
)

const stall = 40 * time.Second

func work(ctx context.Context, client *quorate.Client, arguments []string) {
	concurrency := must(strconv.Atoi(arguments[1]))
	options := []quorate.HandlerOption{quorate.WithConcurrency(concurrency)}
	for _, limit := range arguments[2:] {
		options = append(options, quorate.WithHandlerTimeout(must(time.ParseDuration(limit+"s"))))
		options = append(options, quorate.WithSpareSlots(1))
	}
	var runningKeys sync.Map
	check(client.Consume(ctx, arguments[0], func(ctx context.Context, job *quorate.Delivery) error {
		fmt.Println(string(job.Data), job.Attempt)
		if _, isRunning := runningKeys.Swap(job.OrderingKey, true); isRunning && job.OrderingKey != "" {
			fmt.Println("overlap")
		}
		defer runningKeys.Delete(job.OrderingKey)
		return perform(ctx, client, job)
	}, options...))
}

func perform(ctx context.Context, client *quorate.Client, job *quorate.Delivery) error {
	switch kind, argument, _ := strings.Cut(string(job.Data), ":"); kind {
	case "fail":
		return errors.New("failed")
	case "reject":
		return quorate.DeadLetter(errors.New("rejected"))
	case "hang":
		if job.Attempt == 1 {
			<-ctx.Done()
		}
	case "crash":
		check(syscall.Kill(os.Getpid(), syscall.SIGKILL))
		select {}
	case "sleep":
		time.Sleep(must(time.ParseDuration(argument + "ms")))
		return ctx.Err()
	case "wait":
		for errorOf(os.Stat(argument)) != nil {
			time.Sleep(10 * time.Millisecond)
		}
	case "stall":
		for message, err := range must(client.NewReader(ctx, argument)).Messages(ctx) {
			if err != nil || message.Offset > 0 {
				return err
			}
			time.Sleep(stall)
		}
	}
	return nil
}

func serve(ctx context.Context, client *quorate.Client, arguments []string) {
	b := must(bus.Open(ctx, client, arguments[0], "scenario"))
	check(bus.RegisterRequestHandler(b, "echo", func(_ context.Context, data string) (string, error) {
		return data, nil
	}))
	check(bus.RegisterActionHandler(b, "step", func(_ context.Context, data string, _ bus.SagaCall) (string, error) {
		switch data {
		case "fail":
			return "", errors.New("failed")
		case "reject":
			return "", fmt.Errorf("step: %w", bus.Permanent(errors.New("rejected")))
		}
		return data, nil
	}))
	check(bus.RegisterCompensateHandler(b, "step", func(_ context.Context, _ string, call bus.SagaCall) error {
		if call.Attempt == 1 {
			return bus.Permanent(errors.New("rejected"))
		}
		return nil
	}))
	check(bus.RegisterTaskHandler(b, "job", func(ctx context.Context, data string) error {
		job := bus.DeliveryOf(ctx)
		if fmt.Println(data, job.Attempt, job.ID); data == "reject" {
			return quorate.DeadLetter(errors.New("rejected"))
		}
		return nil
	}))
	check(b.Start(ctx))
	fmt.Println("ready")
	<-ctx.Done()
	check(b.Close())
}
