// Package batch encodes record batches (docs/internals/record-batch.md) and message ids, and maps keys to partitions.
package batch

import (
	"encoding/base32"
	"encoding/binary"
	"hash/crc32"
	"maps"
	"slices"

	"github.com/pierrec/lz4/v4"
	"github.com/zeebo/xxh3"
)

const (
	headerBytes = 56
	version     = 1
	codecLZ4    = 1
	flagOptions = 1
	flagLanes   = 2
	// Smaller payloads shrink too little to be worth compressing.
	compressBytesMin = 512
)

var (
	castagnoli = crc32.MakeTable(crc32.Castagnoli)
	crockford  = base32.NewEncoding("0123456789abcdefghjkmnpqrstvwxyz").WithPadding(base32.NoPadding)
)

// Record is one message of a batch. Times are in milliseconds since 1970; 0 means none.
type Record struct {
	TimeMs      uint64
	Key         string
	Attributes  map[string]string
	Priority    uint64
	DeliverAtMs uint64
	ExpireAtMs  uint64
	Data        []byte
}

// Stamp identifies a batch, so that its partition recognises a retry.
type Stamp struct {
	Producer uint64
	Epoch    uint32
	Sequence uint64
}

// Encode returns the batch of at least one record. It compresses the records if that saves an eighth or more.
func Encode(topicID uint64, partition uint32, stamp Stamp, records []Record) []byte {
	earliest, latest, size := records[0].TimeMs, records[0].TimeMs, headerBytes
	var flags uint16
	for _, r := range records {
		earliest, latest = min(earliest, r.TimeMs), max(latest, r.TimeMs)
		size += len(r.Data) + len(r.Key) + 16
		if r.Priority > 0 || r.DeliverAtMs > 0 {
			flags |= flagOptions | flagLanes
		} else if r.ExpireAtMs > 0 {
			flags |= flagOptions
		}
	}
	out := make([]byte, headerBytes, size)
	for i, r := range records {
		out = binary.AppendUvarint(out, uint64(i))
		out = binary.AppendUvarint(out, r.TimeMs-earliest)
		out = appendSized(out, r.Key)
		out = binary.AppendUvarint(out, uint64(len(r.Attributes)))
		if len(r.Attributes) > 0 {
			for _, name := range slices.Sorted(maps.Keys(r.Attributes)) {
				out = appendSized(appendSized(out, name), r.Attributes[name])
			}
		}
		if flags != 0 {
			out = binary.AppendUvarint(out, r.Priority)
			out = binary.AppendUvarint(out, r.DeliverAtMs)
			out = binary.AppendUvarint(out, r.ExpireAtMs)
		}
		out = appendSized(out, r.Data)
	}
	payload := out[headerBytes:]
	if len(payload) >= compressBytesMin {
		// Compression fails if its result doesn't fit.
		compressed := make([]byte, headerBytes+len(payload)-len(payload)/8)
		if n, err := lz4.CompressBlock(payload, compressed[headerBytes:], nil); err == nil && n > 0 {
			out = compressed[:headerBytes+n]
			out[5] = codecLZ4
		}
	}
	le := binary.LittleEndian
	le.PutUint32(out[0:], uint32(len(out)))
	out[4] = version
	le.PutUint16(out[6:], flags)
	le.PutUint32(out[12:], uint32(len(records)))
	le.PutUint64(out[16:], earliest)
	le.PutUint64(out[24:], latest)
	le.PutUint64(out[32:], stamp.Producer)
	le.PutUint32(out[40:], stamp.Epoch)
	le.PutUint64(out[44:], stamp.Sequence)
	le.PutUint32(out[52:], uint32(len(payload)))
	crc := crc32.Checksum(le.AppendUint32(le.AppendUint64(nil, topicID), partition), castagnoli)
	le.PutUint32(out[8:], crc32.Update(crc32.Update(crc, castagnoli, out[:8]), castagnoli, out[12:]))
	return out
}

func appendSized[T string | []byte](out []byte, value T) []byte {
	return append(binary.AppendUvarint(out, uint64(len(value))), value...)
}

// MessageID returns the id that the broker gives to the message at an offset.
func MessageID(topicID uint64, partition uint32, offset uint64) string {
	return opaque(topicID, uint64(partition), offset)
}

// opaque encodes numbers as varints with a checksum byte.
func opaque(numbers ...uint64) string {
	id := make([]byte, 0, 32)
	for _, number := range numbers {
		id = binary.AppendUvarint(id, number)
	}
	return crockford.EncodeToString(append(id, byte(crc32.Checksum(id, castagnoli))))
}

// PartitionForKey returns the partition of an ordering key. The broker and all SDKs compute the same number.
// The topic's partitioner is a bit of its id.
func PartitionForKey(topicID uint64, key string, partitions int) uint32 {
	if topicID&murmur2Flag != 0 {
		return (murmur2([]byte(key)) & 0x7fffffff) % uint32(partitions)
	}
	return uint32(xxh3.HashString(key) % uint64(partitions))
}
