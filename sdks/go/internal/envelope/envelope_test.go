package envelope

import (
	"crypto/ed25519"
	"testing"
)

func TestAPrivateKeyIsDerivedOnceAndOnlyRecentOnesAreKept(t *testing.T) {
	var seed [KeyBytes]byte
	for i := range 2 * privateKeysMax {
		seed[KeyBytes-1] = byte(i)
		first, second := privateKey(seed), privateKey(seed)
		if !first.Equal(ed25519.NewKeyFromSeed(seed[:])) || &first[0] != &second[0] {
			t.Fatalf("seed %d has a wrong key, or two keys", i)
		}
		if len(privateKeys.bySeed) > privateKeysMax {
			t.Fatalf("%d keys are kept", len(privateKeys.bySeed))
		}
	}
}
