package quorate

import (
	"context"
	"time"

	pb "example.com/quorate/sdks/go/quoratev1"
)

// acknowledge repeats acks until their outcomes are known, and counts those that were refused.
func (c *Client) acknowledge(ctx context.Context, subscription string, ackIDs []string) (lost int, _ *Error) {
	request := &pb.SubscribeRequest{Request: &pb.SubscribeRequest_Ack{Ack: &pb.Ack{AckIds: ackIDs}}}
	settlements, err := c.settle(ctx, subscription, request, c.requestTimeout)
	for _, settlement := range settlements {
		switch settlement.Outcome {
		case pb.Outcome_OUTCOME_LEASE_LOST, pb.Outcome_OUTCOME_SEEKED, pb.Outcome_OUTCOME_INVALID:
			lost++
		}
	}
	return lost, err
}

// settle sends a stream's ack, nack or extension to any node, and repeats it for the ids whose outcomes are unknown.
// It returns the known outcomes, also with an error.
func (c *Client) settle(
	ctx context.Context, subscription string, request *pb.SubscribeRequest, timeout time.Duration,
) (known []*pb.Settlement, _ *Error) {
	ctx, cancel := withTimeout(ctx, timeout)
	defer cancel()
	for pauses := (backoff{}); ; {
		settlements, ackIDs, err := c.settleOnce(ctx, subscription, request)
		if err != nil {
			return known, fromRPC(err)
		}
		*ackIDs = nil
		for _, settlement := range settlements {
			if settlement.Outcome == pb.Outcome_OUTCOME_UNKNOWN {
				*ackIDs = append(*ackIDs, settlement.AckId)
			} else {
				known = append(known, settlement)
			}
		}
		if *ackIDs == nil {
			return known, nil
		}
		unknown := newError(ErrCommitUnknown, "the leader changed before the outcomes were certain").withExecuted(true)
		if !sleep(ctx, pauses.after(unknown)) {
			return known, unknown
		}
	}
}

// settleOnce also returns the request's field with the ack ids.
func (c *Client) settleOnce(
	ctx context.Context, subscription string, request *pb.SubscribeRequest,
) (_ []*pb.Settlement, ackIDs *[]string, _ error) {
	service := pb.NewSubscriberServiceClient(retryingConn{client: c, isIdempotent: true})
	if ack := request.GetAck(); ack != nil {
		acks := &pb.AcknowledgeRequest{Subscription: subscription, AckIds: ack.AckIds}
		response, err := service.Acknowledge(ctx, acks)
		return response.GetSettlements(), &ack.AckIds, err
	}
	if nack := request.GetNack(); nack != nil {
		response, err := service.Nack(ctx, &pb.NackRequest{Subscription: subscription, Nack: nack})
		return response.GetSettlements(), &nack.AckIds, err
	}
	extension := &pb.ModifyAckDeadlineRequest{Subscription: subscription, Extend: request.GetExtend()}
	response, err := service.ModifyAckDeadline(ctx, extension)
	return response.GetSettlements(), &extension.Extend.AckIds, err
}
