package quorate

import (
	"bytes"
	"context"
	"math/bits"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "example.com/quorate/sdks/go/quoratev1"
)

const (
	batchOperationsMax = 100      // The broker's limit.
	batchedBytesMax    = 16 << 10 // Larger operations gain nothing by sharing a call.
)

// valueBatches lets concurrent gets, puts and deletes share a BatchValues call. The first one for a node starts a
// goroutine, which yields once, and then sends all that were queued meanwhile. No operation waits for a timer.
type valueBatches struct {
	inProgress atomic.Int64

	mu     sync.Mutex
	queues map[valueQueue][]*queuedValue
}

// valueQueue names the operations that can share a call. The call has the earliest of their deadlines, so their
// timeouts must be within a factor of two.
type valueQueue struct {
	node        *node
	timeoutBits int
}

type queuedValue struct {
	ctx       context.Context
	deadline  time.Time
	operation *pb.ValueOperation
	answer    chan valueAnswer // Gets one answer.
}

// valueAnswer has neither field if the operation wasn't executed, and must be sent alone.
type valueAnswer struct {
	result *pb.ValueResult
	err    *Error
}

// callInBatch makes one attempt of an operation in a batch. ctx must have a deadline.
func (c *Client) callInBatch(ctx context.Context, to *node, operation *pb.ValueOperation) valueAnswer {
	if proto.Size(operation) > batchedBytesMax {
		return valueAnswer{}
	}
	if put := operation.GetPut(); put != nil {
		// A caller that gives up may reuse its buffer while the batch is being encoded.
		put.Value = bytes.Clone(put.Value)
	}
	deadline, _ := ctx.Deadline()
	queued := &queuedValue{ctx, deadline, operation, make(chan valueAnswer, 1)}
	queue := valueQueue{to, bits.Len64(uint64(time.Until(deadline).Milliseconds()))}
	c.values.mu.Lock()
	if c.values.queues[queue] == nil {
		go c.flushValues(queue)
	}
	c.values.queues[queue] = append(c.values.queues[queue], queued)
	c.values.mu.Unlock()
	select {
	case answer := <-queued.answer:
		return answer
	case <-ctx.Done():
		return valueAnswer{err: call{ctx: ctx, client: c, node: to}.failed(status.FromContextError(ctx.Err()).Err())}
	}
}

func (c *Client) flushValues(queue valueQueue) {
	runtime.Gosched()
	c.values.mu.Lock()
	all := c.values.queues[queue]
	delete(c.values.queues, queue)
	c.values.mu.Unlock()
	all = slices.DeleteFunc(all, func(queued *queuedValue) bool { return queued.ctx.Err() != nil })
	for batch := range slices.Chunk(all, batchOperationsMax) {
		go func() {
			var err *Error
			if len(batch) > 1 {
				err = c.sendValues(queue.node, batch)
			}
			for _, unanswered := range batch {
				if unanswered != nil {
					unanswered.answer <- valueAnswer{err: err}
				}
			}
		}()
	}
}

// sendValues answers the operations of a batch as their results arrive, and replaces them by nil. It returns the error
// of the others, or nil if the node has executed none.
func (c *Client) sendValues(to *node, batch []*queuedValue) *Error {
	request, deadline := &pb.BatchValuesRequest{}, batch[0].deadline
	for _, queued := range batch {
		request.Operations = append(request.Operations, queued.operation)
		if queued.deadline.Before(deadline) {
			deadline = queued.deadline
		}
	}
	// No caller's context is the parent, because one caller's cancellation must not end the call of the others.
	ctx, cancel := context.WithDeadline(c.ctx, deadline)
	defer cancel()
	call, failure := c.begin(ctx, route{node: to})
	if failure != nil {
		return nil
	}
	stream, err := pb.NewKeyValueServiceClient(to.conn).BatchValues(call.ctx, request)
	if err != nil {
		return nil // It wasn't sent, for example because one key isn't UTF-8.
	}
	for unanswered := len(batch); ; {
		response, err := stream.Recv()
		if err != nil && unanswered == 0 {
			return nil
		} else if err != nil {
			// A node sends its headers when it accepts a batch. One of 0.5.0 refuses every batch.
			if headers, _ := stream.Header(); headers == nil && fromRPC(err).Executed == NotExecuted {
				return nil
			}
			return call.failed(err).withExecuted(true)
		}
		for _, result := range response.Results {
			if int(result.Index) >= len(batch) || batch[result.Index] == nil {
				continue
			}
			answer := valueAnswer{result: result}
			if refusal := result.GetError(); refusal != nil {
				answer = valueAnswer{err: call.failed(fromResult(refusal))}
			}
			batch[result.Index].answer <- answer
			batch[result.Index] = nil
			unanswered--
		}
	}
}
