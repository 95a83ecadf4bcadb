package batch

import "encoding/binary"

// murmur2Flag is set in the id of a topic that places keys with murmur2.
const murmur2Flag = 1 << 51

// murmur2 is the 32-bit MurmurHash2, with Kafka's seed.
func murmur2(key []byte) uint32 {
	const seed, factor = 0x9747b28c, 0x5bd1e995
	hash := seed ^ uint32(len(key))
	for ; len(key) >= 4; key = key[4:] {
		word := binary.LittleEndian.Uint32(key) * factor
		hash = hash*factor ^ (word^word>>24)*factor
	}
	if len(key) > 0 {
		var rest [4]byte
		copy(rest[:], key)
		hash = (hash ^ binary.LittleEndian.Uint32(rest[:])) * factor
	}
	hash = (hash ^ hash>>13) * factor
	return hash ^ hash>>15
}
