package batch

import "encoding/binary"

// The positions of the numbers. The lease and the offset grow by one within a range of deliveries
// (docs/design/delivery.md).
const (
	ackTopic, ackPartition         = 0, 1
	ackSubscription, ackGeneration = 2, 3
	ackLease, ackOffset            = 5, 8
)

// AckID is the numbers of an ack id.
type AckID [9]uint64

// ParseAckID decodes an id that a node has sent. It reports whether the id has the known format.
func ParseAckID(text string) (id AckID, ok bool) {
	rest, err := crockford.AppendDecode(make([]byte, 0, 96), []byte(text))
	for i := range id {
		var length int
		if id[i], length = binary.Uvarint(rest); length <= 0 {
			return id, false
		}
		rest = rest[length:]
	}
	return id, err == nil && len(rest) == 1
}

// Next returns the id that follows in a range.
func (id AckID) Next() AckID {
	id[ackLease]++
	id[ackOffset]++
	return id
}

func (id AckID) String() string { return opaque(id[:]...) }

// MessageID returns the id of the delivered message.
func (id AckID) MessageID() string { return opaque(id[ackTopic], id[ackPartition], id[ackOffset]) }

// Offset returns the offset of the delivered message.
func (id AckID) Offset() uint64 { return id[ackOffset] }

// SameGeneration reports whether the subscription was neither moved by a seek nor recreated between two deliveries.
func (id AckID) SameGeneration(other AckID) bool {
	return id[ackSubscription] == other[ackSubscription] && id[ackGeneration] == other[ackGeneration]
}
