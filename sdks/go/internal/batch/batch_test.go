package batch

import (
	"encoding/hex"
	"testing"
)

func TestKeysMapToTheSamePartitionsAsInTheBroker(t *testing.T) {
	for key, want := range map[string]uint32{"": 138, "a": 719, "customer-42": 433, "größe": 244} {
		if got := PartitionForKey(1, key, 1000); got != want {
			t.Errorf("key %q has partition %d, want %d", key, got, want)
		}
	}
	for key, want := range map[string]uint32{"21": 340, "foobar": 166, "abc": 107} {
		if got := PartitionForKey(murmur2Flag, key, 1000); got != want {
			t.Errorf("key %q has partition %d with murmur2, want %d", key, got, want)
		}
	}
}

func TestEncodeFollowsTheDocumentedLayout(t *testing.T) {
	encoded := Encode(3, 1, Stamp{0x0102030405060708, 9, 10}, []Record{
		{TimeMs: 1_000_300, Key: "k", Attributes: map[string]string{"b": "2", "a": "1"}, Data: []byte("hello")},
		{TimeMs: 1_000_000, Data: []byte("world")},
	})
	clear(encoded[8:12]) // The tests against nodes cover the checksum.
	want := "56000000" + "01000000" + "00000000" + "02000000" + "40420f0000000000" + "6c430f0000000000" +
		"0807060504030201" + "09000000" + "0a00000000000000" + "1e000000" +
		"00ac02016b02" + "0161013101620132" + "0568656c6c6f" + "01000000" + "05776f726c64"
	if got := hex.EncodeToString(encoded); got != want {
		t.Errorf("got  %s\nwant %s", got, want)
	}
}
