package quoratetest

import (
	"time"

	quorate "example.com/quorate/sdks/go"
)

// NewDelivery makes up the first attempt of a message, with which a test can call a handler without a broker. Set its
// fields to make up more, such as Attempt. A transaction can't acknowledge it.
func NewDelivery(message quorate.Message) *quorate.Delivery {
	received := quorate.ReceivedMessage{Message: message, ID: "fake", Topic: "fake", PublishTime: time.Now()}
	return &quorate.Delivery{ReceivedMessage: received, Attempt: 1, AttemptsLeft: quorate.UnlimitedAttempts}
}
