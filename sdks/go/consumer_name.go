package quorate

import (
	"os"
	"strconv"
	"strings"
	"unicode"
)

const consumerNameBytesMax = 128

// WithConsumerName names the client's consumers, fetches and saga workers in the status of their subscriptions, and its
// repliers in [ErrRequestFailed]: at most 128 bytes, without control characters. The default is hostname:pid.
func WithConsumerName(name string) Option { return func(s *clientSettings) { s.consumerName = name } }

// ConsumerName returns the name of [WithConsumerName], or its default.
func (c *Client) ConsumerName() string { return c.consumerName }

// defaultConsumerName shortens a long host name, so that the processes of a host still differ.
func defaultConsumerName() string {
	host, _ := os.Hostname() // Without it, the pid still helps.
	host = strings.Join(strings.FieldsFunc(host, unicode.IsControl), "")
	suffix := ":" + strconv.Itoa(os.Getpid())
	return strings.ToValidUTF8(host[:min(len(host), consumerNameBytesMax-len(suffix))], "") + suffix
}

func checkConsumerName(name string) *Error {
	if strings.ContainsFunc(name, unicode.IsControl) {
		return newError(ErrInvalidSetting, "the consumer name is %q; it must have no control characters", name)
	}
	return checkText(ErrInvalidSetting, "the consumer name", name, consumerNameBytesMax)
}
